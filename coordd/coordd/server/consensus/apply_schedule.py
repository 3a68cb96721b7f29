"""Decides when a server applies its committed entries.

Applying has a fixed cost for each batch, and a row that several entries change is written only once.
So a follower collects entries for up to `DELAY_S`, unless a client depends on its state:

- A leader never delays, and neither does a follower at which a read or a subscription waits.
- When a request arrives, the follower applies a time slice of delayed entries before it handles it.
- The first entry after an idle period is applied immediately.

Replication is unaffected: entries are made durable and acknowledged as they arrive. The age that a
stale read reports includes the delay.
"""

from collections.abc import Callable

from coordd.server.consensus.node import Node

DELAY_S = 0.02
MAX_DELAYED_ENTRIES = 128


class ApplySchedule:
    def __init__(self, node: Node, is_awaited: Callable[[], bool]) -> None:
        """`is_awaited` returns whether something waits for the state to advance."""
        self._node = node
        self._is_awaited = is_awaited
        self.due_at = 0.0
        """The end of the current delay. It is 0 from then until the state has caught up."""

    def is_due(self, now: float) -> bool:
        """Return whether to apply committed entries now."""
        node = self._node
        if self.due_at and (
            now >= self.due_at
            or node.committed - node.machine.applied >= MAX_DELAYED_ENTRIES
            or node.leading
            or self._is_awaited()
        ):
            self.due_at = 0.0
        return not self.due_at

    def end_delay(self) -> bool:
        """End the delay because a request has arrived. Return whether entries were delayed."""
        was_delaying, self.due_at = bool(self.due_at), 0.0
        return was_delaying and self._node.machine.applied < self._node.committed

    def applied(self, now: float) -> None:
        """Record that a batch was applied."""
        node = self._node
        if node.machine.applied >= node.committed and not node.leading:
            self.due_at = now + DELAY_S
