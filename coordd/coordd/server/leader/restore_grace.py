"""The grace period of nodes after an offline restore. No I/O.

Agents need a while to find the new cluster. If their nodes failed meanwhile, the agents that have
already switched would drop healthy services from DNS. So a node that the restore has loaded does
not fail until an agent registers its name, or the period ends. A refused registration counts too,
because a new host can take the name of a lost host only after that node has failed.

With ACLs, a new agent must enrol before it can register. Its enrolment ends the period only if it
proves the node's host. Otherwise any holder of a join token could make healthy nodes fail.

The period runs on the replicated time, which follows the leaders' monotonic clocks. A new leader
therefore continues the period, and time without a leader does not count.
"""

from coordd.messages.command import ExpireClients
from coordd.state.machine import StateView
from coordd.state.topics import fold
from coordd.types import Term

PERIOD_NS = 600 * 10**9
_RECORD_EVERY_NS = 10 * 10**9
"""A leader change extends the period by at most this much."""


class RestoreGrace:
    """The period during one term. Times are replicated time."""

    def __init__(self, term: Term, restored: int | None, time: int) -> None:
        self._term = term
        self._end = 0 if restored is None else restored + PERIOD_NS
        self._recorded = time
        self._claimed: set[str] = set()

    @property
    def is_active(self) -> bool:
        return self._recorded < self._end

    def due(self, time: int) -> ExpireClients | None:
        """Return an empty command if one is due, so that even an idle cluster records the time for
        its next leader. Call this only while the period is active."""
        if time < min(self._recorded + _RECORD_EVERY_NS, self._end):
            return None
        self._recorded = time
        return ExpireClients(self._term, ())

    def spares(self, state: StateView, node: str) -> bool:
        return self.is_active and fold(node) not in self._claimed and state.is_restored_without_owner(node)

    def claim(self, state: StateView, node: str) -> bool:
        """End the period for a name that an agent claims. Return whether its node was spared."""
        if was_spared := self.spares(state, node):
            self._claimed.add(fold(node))
        return was_spared
