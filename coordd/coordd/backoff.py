"""Exponential backoff with jitter, and deadline budgets."""

import random


def doubled(seconds: float, maximum: float, times: int = 1) -> float:
    """Return `seconds` doubled `times` times (at most 30, to avoid overflow), capped at `maximum`."""
    return min(seconds * 2.0 ** min(times, 30), maximum)


class Backoff:
    """A delay that doubles with each attempt, from `minimum` to `maximum` seconds."""

    def __init__(self, minimum: float, maximum: float) -> None:
        self._minimum, self._maximum = minimum, maximum
        self.seconds = minimum
        """The next delay."""

    def next(self) -> float:
        """Return the current delay in seconds, and double it for the next call."""
        seconds, self.seconds = self.seconds, doubled(self.seconds, self._maximum)
        return seconds

    def next_with_jitter(self) -> float:
        """Return a random 50 to 100% of `next()`, so that clients don't all retry at once."""
        return self.next() * random.uniform(0.5, 1.0)  # noqa: S311  spreads load, guards nothing

    def after(self, succeeded: bool) -> float | None:
        """Return the seconds until the next attempt, or None after a success."""
        if succeeded:
            self.reset()
            return None
        return self.next()

    def reset(self) -> None:
        self.seconds = self._minimum


def time_to_work(left: float, share: float = 0.1, maximum: float = 1.0) -> float:
    """Return how many of the `left` seconds before a caller's deadline may be spent on its request.

    The fraction `share`, at most `maximum` seconds, is reserved for delivering the response.
    """
    return left - min(share * left, maximum)
