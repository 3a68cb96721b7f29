"""Tracks which servers have free disk space, and whether the local state can be written.

A server with a full disk reports the priority `raft.progress.FULL` in its heartbeat responses, so
other servers are preferred as leader (`raft.priority`).
"""

import sys
from collections.abc import Callable, Container
from typing import NamedTuple

import msgspec

from coordd.errors import DiskFullError
from coordd.messages.peer import HeartbeatResponse, RaftMessage
from coordd.processes.free_space import free_bytes
from coordd.raft.progress import FULL
from coordd.raft.quorum import agreed, has_quorum
from coordd.raft.replica import Replica
from coordd.state.file.checkpoint import log_bytes, pending_growth
from coordd.state.machine import Applier, StateView
from coordd.storage.reserve import Reserve
from coordd.types import ServerId, Term


def without_space(message: HeartbeatResponse) -> HeartbeatResponse:
    """Return the response with the priority that signals a full disk."""
    return msgspec.structs.replace(message, priority=FULL)


def quorum_has_space(replica: Replica) -> bool:
    """Return whether a quorum could store new entries. This server, and servers that have not
    responded yet, are assumed to have space."""
    leading = replica.leading
    if leading is None:
        return True
    full = [peer for peer, progress in leading.peers.items() if progress.priority == FULL]
    return not full or has_quorum(replica.voter_sets, lambda server: server not in full)


def successor(replica: Replica, now: float) -> ServerId | None:
    """Return the best successor with free space, for a leader whose disk is full.

    A transfer refuses all proposals, so the successor must have all committed entries. Otherwise it
    might wait for a snapshot that the leader has no space for, and block the deletions that free some.
    """
    leading = replica.leading
    if leading is None or leading.transfer is not None:
        return None
    voters = replica.healthy_voters(leading, now)
    return replica.best_successor([p for p in voters if p.boot and not p.full and p.match >= replica.log.commit])


_MAX_SAMPLED_ENTRIES = 10_000
"""The size of a longer backlog is extrapolated from this many of its newest entries."""


def pending_bytes(replica: Replica, machine: StateView) -> int:
    """Estimate the disk space that the state needs until the whole log is checkpointed.

    Neither the log nor the state's WAL can shrink before that checkpoint. An entry that the state
    has not committed yet counts twice: for the WAL and for the file. Only entries in memory count.
    """
    log = replica.log
    first = max(log.first, machine.applied - len(machine.held) + 1)
    count = max(0, log.last - first + 1)
    sampled = min(count, _MAX_SAMPLED_ENTRIES)
    size = log.size_between(log.last - sampled + 1, log.last) * count // max(1, sampled)
    return pending_growth(machine) + 2 * size


class Room(NamedTuple):
    """The bytes that applying one entry may use."""

    now: int
    after_checkpoint: int


_SPARED_SHARE = 4
"""No entry may use the last 1/_SPARED_SHARE of the reserve. The log and the vacuum need some space,
and followers may have less than the leader."""


def room_to_apply(reserve: Reserve, machine: StateView) -> Room:
    """Return the space for one entry, including most of the reserve.

    A checkpoint makes the WAL's space reusable. If that checkpoint must enlarge the state file, an
    entry must not wait for it: the entry's failed attempt would take the space that the file needs.
    """
    try:
        free = free_bytes(machine.path.parent)
    except OSError:
        free = sys.maxsize  # a write will reveal a full disk
    growth, wal = pending_growth(machine), log_bytes(machine)
    usable = free + reserve.held - reserve.size // _SPARED_SHARE - growth
    return Room(usable if growth else usable + wal, usable + wal)


class RoomReports:
    """Exchanges each server's `Room.now` and the size of its volume in heartbeat responses.

    Even equal volumes differ in free space, because each server compacts its log at its own time.
    A full leader transfers leadership, so the leader tends to be the server with the most space.
    """

    def __init__(self, replica: Replica, clock: Callable[[], float]) -> None:
        self._replica = replica
        self._clock = clock
        self._reported: dict[ServerId, int] = {}
        self.own: int | None = None
        self._volumes: dict[ServerId, tuple[Term, int]] = {}
        self.own_volume = 0

    def stamped(self, message: HeartbeatResponse) -> HeartbeatResponse:
        return msgspec.structs.replace(message, room=self.own, volume=self.own_volume)

    def record(self, message: RaftMessage) -> None:
        if isinstance(message, HeartbeatResponse):
            self._reported[message.sender] = sys.maxsize if message.room is None else message.room
            self._volumes[message.sender] = message.term, message.volume

    def keep_only(self, members: Container[ServerId]) -> None:
        self._reported = {server: room for server, room in self._reported.items() if server in members}
        self._volumes = {server: volume for server, volume in self._volumes.items() if server in members}

    def smallest_volume(self) -> int:
        """Return the smallest known size of a voter's volume in bytes, or 0 if none is known. Reports of
        earlier terms don't count, because a volume may have been enlarged under another leader."""
        current = {server: size for server, (term, size) in self._volumes.items() if term == self._replica.term}
        reported = (current.get(server, 0) for voters in self._replica.voter_sets for server in voters)
        return min(filter(None, (self.own_volume, *reported)), default=0)

    def of_quorum(self) -> int:
        """Return the room of the followers that this leader needs for a quorum. A follower without a
        report sets no limit. An unhealthy follower can't raise the result."""
        replica, leading = self._replica, self._replica.leading
        rooms = {replica.me: sys.maxsize}
        for progress in replica.healthy_voters(leading, self._clock()) if leading else ():
            rooms[progress.peer] = self._reported.get(progress.peer, sys.maxsize)
        lowest = min(rooms.values())
        return agreed(replica.voter_sets, lambda server: rooms.get(server, lowest))


_RETRY_S = 0.2


class StateSpace:
    """Tracks whether the state is out of disk space. Writes are retried after 0.2 s."""

    def __init__(self, on_full: Callable[[DiskFullError], None]) -> None:
        """`on_full` is called once each time space runs out."""
        self._on_disk_full = on_full
        self.lacking = False
        """Whether there was no space, and no later write has succeeded."""
        self.pausing = False
        self._retry_at = 0.0

    def resume_if_due(self, now: float) -> None:
        if now >= self._retry_at:
            self.pausing = False

    def refused(self, error: DiskFullError, now: float) -> None:
        if not self.lacking:
            self._on_disk_full(error)
        self.lacking = self.pausing = True
        self._retry_at = now + _RETRY_S

    def recovered(self) -> None:
        self.lacking = self.pausing = False

    def commit(self, applier: Applier | None, now: float, *, behind: bool) -> bool:
        """Commit the changes of the applier, if there is one. Return False if the disk is full. While
        entries remain to be applied (`behind`), success does not prove that there is enough space."""
        self.resume_if_due(now)
        if self.pausing:
            return False
        try:
            if applier is not None:
                applier.commit()
        except DiskFullError as error:
            self.refused(error, now)
            return False
        if not behind:
            self.recovered()
        return True
