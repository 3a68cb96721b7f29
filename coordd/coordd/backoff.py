"""Exponential backoff with jitter, the retry policy of blocking queries, and deadline budgets."""

import random

from coordd.errors import CoorddError

MIN_RETRY_S, MAX_RETRY_S = 0.1, 1.0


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


class RetryPolicy:
    """Decides whether and when a loop repeats an idempotent request that has failed.

        retry = RetryPolicy()
        while True:
            try:
                return await read()
            except CoorddError as error:
                await asyncio.sleep(retry.delay_after(error))

    `also` lists permanent errors that this loop outlasts on purpose, such as NoPathError.
    """

    def __init__(self, *also: type[CoorddError]) -> None:
        self._also = also
        self._backoff = Backoff(MIN_RETRY_S, MAX_RETRY_S)

    def retries(self, error: CoorddError) -> bool:
        return error.retryable or isinstance(error, self._also)

    def delay_after(self, error: CoorddError) -> float:
        """Return the seconds until the next attempt.

        Raises:
            CoorddError: `error` itself, if it is permanent.
        """
        if not self.retries(error):
            raise error
        return self._backoff.next_with_jitter()

    def reset(self) -> None:
        """Start the next backoff at its minimum, after a request has succeeded."""
        self._backoff.reset()


def time_to_work(left: float, share: float = 0.1, maximum: float = 1.0) -> float:
    """Return how many of the `left` seconds before a caller's deadline may be spent on its request.

    The fraction `share`, at most `maximum` seconds, is reserved for delivering the response.
    """
    return left - min(share * left, maximum)
