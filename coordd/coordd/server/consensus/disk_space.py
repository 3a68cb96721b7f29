"""Tell which servers have free disk space, and whether this one has some for its state.

A server with a full disk says so in its answers to heartbeats, by the priority
`raft.progress.FULL`. So other servers are preferred as leader (`raft.priority`).
"""

from collections.abc import Callable

import msgspec

from coordd.errors import DiskFullError
from coordd.messages.peer import HeartbeatResponse
from coordd.raft.progress import FULL
from coordd.raft.quorum import has_quorum
from coordd.raft.replica import Replica
from coordd.state.machine import Machine
from coordd.types import ServerId


def without_space(message: HeartbeatResponse) -> HeartbeatResponse:
    """Return the message as a server with a full disk sends it."""
    return msgspec.structs.replace(message, priority=FULL)


def quorum_has_space(replica: Replica) -> bool:
    """Return whether a majority could store new entries. This server is assumed to have space, and
    so are those that were not heard."""
    leading = replica.leading
    if leading is None:
        return True
    full = [peer for peer, progress in leading.peers.items() if progress.priority == FULL]
    return not full or has_quorum(replica.voter_sets, lambda server: server not in full)


def successor(replica: Replica, now: float) -> ServerId | None:
    """Return the fittest server with space, to which a leader with a full disk should hand over."""
    leading = replica.leading
    if leading is None or leading.transfer is not None:
        return None
    return replica.fittest([p for p in replica.healthy_voters(leading, now) if p.boot and not p.full])


_PAUSE_SECONDS = 0.2


class StateSpace:
    """Whether one server's state lacks disk space. Writing is tried again after 0.2 s."""

    def __init__(self, meet: Callable[[DiskFullError], None]) -> None:
        """`meet` is called once each time the space runs out."""
        self._meet = meet
        self.lacking = False
        """Whether there was no space, and no later write has succeeded."""
        self.pausing = False
        self._again_at = 0.0

    def look(self, now: float) -> None:
        """End the pause if it is over."""
        if now >= self._again_at:
            self.pausing = False

    def refused(self, error: DiskFullError, now: float) -> None:
        if not self.lacking:
            self._meet(error)
        self.lacking = self.pausing = True
        self._again_at = now + _PAUSE_SECONDS

    def found(self) -> None:
        self.lacking = self.pausing = False

    def commit(self, machine: Machine, now: float, *, behind: bool) -> bool:
        """Commit the state's changes. Returns False without space. If entries still wait to be
        applied (`behind`), a success does not prove that there is enough."""
        self.look(now)
        if self.pausing:
            return False
        try:
            machine.commit()
        except DiskFullError as error:
            self.refused(error, now)
            return False
        if not behind:
            self.found()
        return True
