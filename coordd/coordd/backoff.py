"""How long to wait: growing pauses between attempts, and the time in which an answer must be found."""

import random


def doubled(seconds: float, maximum: float, times: int = 1) -> float:
    """Return `seconds` doubled `times` times (at most 30, to avoid overflow), capped at `maximum`."""
    return min(seconds * 2.0 ** min(times, 30), maximum)


class Backoff:
    """A pause that doubles with each attempt, from `minimum` to `maximum` seconds."""

    def __init__(self, minimum: float, maximum: float) -> None:
        self._minimum, self._maximum = minimum, maximum
        self.seconds = minimum
        """The next pause."""

    def next(self) -> float:
        """Return the seconds to wait now."""
        seconds, self.seconds = self.seconds, doubled(self.seconds, self._maximum)
        return seconds

    def next_with_jitter(self) -> float:
        """Return `next()` or less, by chance, so that many programs don't come back at the same moment."""
        return self.next() * random.uniform(0.5, 1.0)  # noqa: S311  spreads load, guards nothing

    def after(self, succeeded: bool) -> float | None:
        """Return the seconds until the next attempt, or None after a success."""
        if succeeded:
            self.reset()
            return None
        return self.next()

    def reset(self) -> None:
        """Begin with the least pause again."""
        self.seconds = self._minimum


def time_to_work(left: float, share: float = 0.1, maximum: float = 1.0) -> float:
    """Return how much of the seconds that a caller has left may be used before the answer is sent.
    A share of them, `maximum` seconds at most, is kept for the way back."""
    return left - min(share * left, maximum)
