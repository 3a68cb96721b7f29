"""Decide when the command of `coordctl watch` or `coordctl template` is due. No I/O.

A failed command may have had its effect. So a command is due from a change until its next success,
even if the change is taken back:

    state     A    B       A    A
    command   ok   fails   ok   (not due)
"""

import math

from coordd_cli.watching.handler import retry_backoff


class Schedule:
    """`is_due` says that an earlier process has left work for the command."""

    def __init__(self, *, is_due: bool = False) -> None:
        self.is_due = is_due
        self.attempts = 0
        """The failed runs since the last success."""
        self._backoff = retry_backoff()

    def should_run(self, *, changed: bool) -> bool:
        """Record whether the state differs from that of the last round, and return whether the command is due."""
        self.is_due |= changed
        return self.is_due

    def command_ended(self, *, succeeded: bool) -> None:
        self.is_due, self.attempts = not succeeded, 0 if succeeded else self.attempts + 1

    def end_round(self, now: float, *, write_failed: bool = False) -> float:
        """Return when to repeat the round if nothing changes, or infinity if no work is left."""
        delay = self._backoff.after(not (self.is_due or write_failed))
        return math.inf if delay is None else now + delay
