"""What the clients' clock proves about revisions, and about when the cluster had time to act.

A deadline in wall-clock time would fail a correct cluster on a slow machine. So deadlines count
*responsive time*: the time during which an endpoint acknowledged one write after the other, each
within `PROMPT_S`, while no fault was injected and no leader was elected. A stalled client, server
or disk stops that clock.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import TypeAlias

from tests.correctness.etcd_guarantees.history import History, Operation, Response
from tests.correctness.etcd_guarantees.model import has_written

PROMPT_S = 0.5
"""coordd's session clock stops while a request has waited for longer than this."""
MAX_GAP_S = 0.25
"""Longest time between two prompt writes that still counts as responsive."""
TERM_LAG_S = 8.0
"""How long after an election an agent's responses may still have the previous term."""

Period: TypeAlias = tuple[float, float]


class Timeline:
    def __init__(self, history: History) -> None:
        answered = [
            (operation, operation.outcome)
            for operation in history.operations
            if isinstance(operation.outcome, Response) and not operation.request.serializable
        ]
        by_start = sorted((operation.start, response.revision) for operation, response in answered)
        self._starts = [start for start, _ in by_start]
        self._lowest_from = list(accumulate((revision for _, revision in reversed(by_start)), min))[::-1]
        by_end = [(operation.end, response.revision) for operation, response in answered]
        by_end += [
            (part.time, part.events[-1].revision)
            for watch in history.watches
            for part in watch.deliveries
            if part.events
        ]
        by_end.sort()
        self._ends = [end for end, _ in by_end]
        self._highest_until = list(accumulate((revision for _, revision in by_end), max))
        writes = [operation for operation, response in answered if has_written(operation.request, response)]
        self._responsive = {
            endpoint: _prompt_periods(write for write in writes if write.endpoint == endpoint)
            for endpoint in sorted({write.endpoint for write in writes})
        }
        elections = [(time - TERM_LAG_S, time) for time in sorted(history.terms.values())[1:]]
        self._outages = sorted(history.outages + elections)

    def committed_by(self, revision: int) -> float:
        """Return the time at which a client first saw this revision or a later one."""
        index = bisect_left(self._highest_until, revision)
        return self._ends[index] if index < len(self._ends) else math.inf

    def committed_after(self, revision: float) -> float:
        """Return the start of the last linearizable request that took effect before a revision."""
        index = bisect_left(self._lowest_from, revision)
        return self._starts[index - 1] if index else -math.inf

    def revisions(self, start: float, end: float) -> tuple[int, float]:
        """Return bounds for the revisions that the store had between two times."""
        before, after = bisect_left(self._ends, start), bisect_right(self._starts, end)
        return (
            self._highest_until[before - 1] if before else 0,
            self._lowest_from[after] if after < len(self._starts) else math.inf,
        )

    def responsive_s(self, start: float, end: float, endpoint: int | None = None) -> float:
        """Return the most responsive time that an endpoint, or any one, had between two outages."""
        return max(
            (
                sum(max(0.0, min(last, until) - max(first, since)) for first, last in periods)
                for number, periods in self._responsive.items()
                if endpoint in (None, number)
                for since, until in self._without_outages(start, end)
            ),
            default=0.0,
        )

    def was_responsive(self, start: float, end: float, endpoint: int) -> bool:
        """Return whether an endpoint was responsive without a break."""
        return list(self._without_outages(start, end)) == [(start, end)] and any(
            first <= start and end <= last for first, last in self._responsive.get(endpoint, ())
        )

    def _without_outages(self, start: float, end: float) -> Iterator[Period]:
        for first, last in self._outages:
            if start < min(first, end):
                yield start, min(first, end)
            start = max(start, last)
        if start < end:
            yield start, end


def _prompt_periods(writes: Iterable[Operation]) -> list[Period]:
    periods: list[Period] = []
    for start, end in sorted((write.start, write.end) for write in writes if write.end - write.start <= PROMPT_S):
        if periods and start <= periods[-1][1] + MAX_GAP_S:
            periods[-1] = periods[-1][0], max(periods[-1][1], end)
        else:
            periods.append((start, end))
    return periods
