"""A row of the table of targets, and the properties that every target has."""

import asyncio
import signal
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from typing import NamedTuple, NoReturn

_MESSAGE_LENGTH = 1024
_ESCAPE_LENGTH = 6


class Target(NamedTuple):
    name: str
    run: Callable[[bytes], object]
    """Gives the input to the parser, and asserts the properties of its result."""
    errors: tuple[type[Exception], ...]
    """The errors that the parser declares for invalid input."""
    seeds: Callable[[], Sequence[bytes]]
    words: Sequence[bytes]
    """The dictionary: tokens that mutations insert."""
    max_bytes: int = 8192
    quick_runs: int = 500
    """The number of mutated inputs in the gate."""

    def check(self, data: bytes) -> bool:
        """Return whether the parser accepts the input. Any exception is a finding."""
        try:
            self.run(data)
        except self.errors as error:
            if any(isinstance(cause, MemoryError) for cause in _causes(error)):
                raise
            check_message(str(error), data)
            return False
        return True


def check_message(message: str, data: bytes) -> None:
    """Check that an error is one line that can be sent. It may quote the input, with the input's line breaks."""
    assert message, "the message is empty"
    assert len(message) <= _MESSAGE_LENGTH + _ESCAPE_LENGTH * len(data), "the message is too long"
    assert "\n" not in message or b"\n" in data or b"\\" in data, "the message has several lines"
    message.encode(errors="surrogateescape")


def _causes(error: BaseException | None) -> list[BaseException]:
    """Return an error and its chain of causes, which may be a cycle."""
    chain: list[BaseException] = []
    while error is not None and error not in chain:
        chain.append(error)
        error = error.__cause__
    return chain


class TooSlow(BaseException):
    """An input has exceeded its CPU time. `except Exception` in a parser does not catch this."""


@contextmanager
def cpu_cap(seconds: float) -> Iterator[None]:
    """Raise TooSlow in the block after this much CPU time, and again at its end if an event loop has caught it."""
    raised: list[TooSlow] = []

    def expire(*_: object) -> NoReturn:
        raised.append(TooSlow(f"the input takes more than {seconds:g} s of CPU time"))
        raise raised[0]

    before = signal.signal(signal.SIGPROF, expire)
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
        if raised:
            raise raised[0]


def on_new_loop(run: Callable[[bytes], Coroutine[None, None, None]]) -> Callable[[bytes], None]:
    @wraps(run)
    def synchronous(data: bytes) -> None:
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(run(data))

    return synchronous


def text_of(data: bytes) -> str:
    return data.decode(errors="replace")


def encoded(*texts: str) -> list[bytes]:
    return [text.encode() for text in texts]


def words(text: str) -> list[bytes]:
    return text.encode().split()
