"""Distinguishes the exceptions of signal handlers from those of the calls that they interrupt."""

import signal
from itertools import pairwise
from traceback import walk_tb


def reraise_from_handler(error: OSError) -> None:
    """Raise `error` again if a signal handler has raised it, as a deadline with SIGALRM does.

    Such a TimeoutError can equal a socket's, so the traceback decides: a handler is a function that
    was passed its caller's frame.
    """
    on_alarm = getattr(signal.getsignal(signal.SIGALRM), "__code__", None)  # it may delete its unused arguments
    for (caller, _), (frame, _) in pairwise(walk_tb(error.__traceback__)):
        values = (value[-1] if type(value) is tuple and value else value for value in frame.f_locals.values())
        if frame.f_code is on_alarm or any(value is caller for value in values):
            raise error
