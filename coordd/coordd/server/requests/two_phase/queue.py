"""A FIFO queue that starts a transaction once no earlier one conflicts with it. No I/O.

Two transactions that prepare the same keys in two groups could each win in one, and wait for the
other. All of them pass through the root's leader, so it orders them instead. Safety does not depend
on this queue, only progress.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field

from coordd.messages.footprint import Footprint

MAX_RUNNING = 32
"""Transactions that may hold an intent in one group at the same time."""


@dataclass(eq=False, slots=True)
class Ticket:
    keys: Footprint
    groups: Collection[str]
    """The groups in which the transaction stores an intent. Empty for a read."""
    start: Callable[[], None]
    started_at: float | None = None
    blockers: set[Ticket] = field(default_factory=set)


class ConflictQueue:
    def __init__(self) -> None:
        self._tickets: dict[Ticket, None] = {}
        self._running: Counter[str] = Counter()

    def __iter__(self) -> Iterator[Ticket]:
        return iter([*self._tickets])

    def add(self, ticket: Ticket) -> None:
        ticket.blockers = {earlier for earlier in self._tickets if earlier.keys.conflicts(ticket.keys)}
        self._tickets[ticket] = None

    def remove(self, ticket: Ticket) -> None:
        """Remove a ticket, if it is still queued."""
        if ticket not in self._tickets:
            return
        del self._tickets[ticket]
        if ticket.started_at is not None:
            self._running.subtract(ticket.groups)
            self._running = +self._running
        for later in self._tickets:
            later.blockers.discard(ticket)

    def take_next(self, now: float) -> Ticket | None:
        """Return the first ticket that may start, and mark it as started."""
        for ticket in self._tickets:
            if ticket.started_at is not None or ticket.blockers:
                continue
            if all(self._running[group] < MAX_RUNNING for group in ticket.groups):
                ticket.started_at = now
                self._running.update(ticket.groups)
                return ticket
        return None
