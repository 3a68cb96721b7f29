"""Times a sample of requests for the histogram of request durations."""

from collections.abc import Callable

from coordd.access.claims import Person
from coordd.messages.client import Body, Read, ReplyBody, Write
from coordd.server.rpc.replies import PARTLY_APPLIED, Waiter
from coordd.storage.latency import Latency

SAMPLE_EVERY = 31
"""Timing each request would slow writes down. A prime does not fall into step with a client's
pattern of requests."""


class RequestTimer:
    def __init__(self, clock: Callable[[], float]) -> None:
        self.durations = Latency()
        self.countdown = 1
        """The caller decrements this for each request, and calls `timed` once it is 0."""
        self._clock = clock

    def timed(self, waiter: Waiter, body: Body, received_at: float) -> Waiter:
        """Return a waiter whose reply is timed. Requests other than writes and non-blocking reads
        pass the turn to the next request."""
        if type(body) is not Write and (type(body) is not Read or body.waits):
            self.countdown = 1
            return waiter
        self.countdown = SAMPLE_EVERY
        return self._with_timer(waiter, received_at)

    def time_writes(self, waiters: list[Waiter], received_at: float) -> None:
        """Count the writes of a batch, and replace the waiters of those that are timed."""
        position = self.countdown - 1
        while position < len(waiters):
            waiters[position] = self._with_timer(waiters[position], received_at)
            position += SAMPLE_EVERY
        self.countdown = position - len(waiters) + 1

    def _with_timer(self, waiter: Waiter, received_at: float) -> Waiter:
        audit = waiter.audit

        def replied(reply: ReplyBody | Person) -> None:
            if reply is not PARTLY_APPLIED and not isinstance(reply, Person):
                self.durations.add(self._clock() - received_at)
            if audit is not None:
                audit(reply)

        return waiter._replace(audit=replied, is_batched=False)
