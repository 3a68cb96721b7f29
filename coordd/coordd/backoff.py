"""How long to wait: growing pauses between attempts, and the time in which an answer must be found."""

import random


class Pause:
    """A pause that doubles with each attempt, from `least` to `most` seconds."""

    def __init__(self, least: float, most: float) -> None:
        self._least, self._most = least, most
        self.seconds = least
        """The next pause."""

    def next(self) -> float:
        """Return the seconds to wait now."""
        seconds, self.seconds = self.seconds, min(2 * self.seconds, self._most)
        return seconds

    def spread(self) -> float:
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
        self.seconds = self._least


def time_to_work(left: float, share: float = 0.1, most: float = 1.0) -> float:
    """Return how much of the seconds that a caller has left may be used before the answer is sent.
    A share of them, `most` seconds at most, is kept for the way back."""
    return left - min(share * left, most)
