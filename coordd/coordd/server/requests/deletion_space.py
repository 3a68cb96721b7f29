"""Keeps a deletion out of the log if the leader's disk has no space to apply it.

A committed entry that can't be applied blocks all later entries and linearizable reads, including
the commands that would free space. So the leader compares a deletion's estimated cost
(`state/keys/deletion_cost.py`) with its own disk. Expiries and the sizes of steps are also limited by
the space that a quorum reports. Full followers cause a refusal only if a deletion enlarges the state.

A chunk of a recursive deletion is not refused, because no command can ask for a smaller one. The
leader proposes a transaction that deletes the chunk's first keys, and replies that keys remain.
Clients of all versions then send their next chunk. `kv undo` sees each such step as its own change.

An expiry has no client that could get a refusal. The leader proposes the sessions that fit, and
postpones the others (`leader/expiry.py`). The estimate for a large session is a task, because its scan
can outlast the election timeout.
"""

import math
import sys
from collections.abc import Container

from coordd.errors import BusyError, InvalidError, RequestError
from coordd.messages import reasons
from coordd.messages.command import (
    Command,
    DestroySession,
    ExpireKeys,
    ExpireSessions,
    KvDelete,
    KvDeleteTree,
    Step,
    Transaction,
)
from coordd.messages.key_versions import EnableVersions
from coordd.messages.keyspace import SetHistory
from coordd.server.consensus.disk_space import Room, pending_bytes, room_to_apply
from coordd.server.consensus.node import Node
from coordd.server.leader.expiry import ExpiryAdmission
from coordd.server.requests.proposals import Proposals
from coordd.server.runtime.query_runner import SERVER
from coordd.server.settings import MIB
from coordd.state.keys.deletion_cost import Cost
from coordd.types import Index, Term

_ALWAYS_ADMITTED_BYTES = 32 * 1024
"""Deleting a small key may release a lock, so it is never refused."""
_MAX_COST_FACTOR = 16
"""No deletion needs more than this multiple of the state's size, so a disk with more space needs no estimate."""
_KEYS_PER_TICK = 10_000
"""Once the estimates of expiries have scanned this many keys, the other sessions wait for the next tick."""
_KEYS_PER_ESTIMATE = 25
"""The fixed cost of one estimate, as a number of keys."""
_MAX_INLINE_KEYS = 2_000
"""The estimate for a session with more keys runs as a task."""
_RETRY_S, _RETRY_S_PER_KEY = 2.0, 2e-4
"""The delay of a postponed expiry. Each retry scans the session's keys, so a large session waits longer."""


class DeletionSpace:
    """Admits deletions, and counts the space of those that are not applied yet."""

    def __init__(self, node: Node, proposals: Proposals) -> None:
        self._node = node
        self._proposals = proposals
        self._in_flight = 0
        """The bytes that the admitted deletions need, until `_last_admitted` is applied."""
        self._last_admitted: Index = 0
        self._is_estimating = False
        self._estimated: dict[tuple[Term, str, Index], tuple[Cost, int]] = {}
        """The result of the last task with the keys that it has counted, by the term, the session and its
        creation. Only the next `admit_expiry` may use the result, because the keys can change."""

    def admit(self, command: Command, *, is_optional: bool = False) -> Transaction | None:
        """Return None if the command fits. If a chunk of a recursive deletion does not fit, return a
        smaller step to propose in its place. An optional command, for which the caller has a cheaper
        alternative, must fit on a quorum too.

        Raises: BusyError if the command may fit shortly; InvalidError if it is too large.
        """
        node, machine = self._node, self._node.machine
        if not machine.may_need_space(command) or (type(command) is KvDelete and not node.lacks_space()):
            return None
        if self._has_ample_space():
            return None
        (needed, growth), step = machine.space_for(command), None
        if needed <= _ALWAYS_ADMITTED_BYTES:
            return None
        if growth > _ALWAYS_ADMITTED_BYTES and not self._may_grow(growth):
            text = "no space left for this deletion: the watch history and key versions would each keep a copy"
            raise InvalidError(f"{text}; turn the watch history off first", reason=reasons.NO_SPACE_TO_DELETE)
        self._release_applied()
        room = room_to_apply(node.reserve, machine)
        available = room.now - self._in_flight
        on_quorum = min(room.now, node.rooms.of_quorum()) - self._in_flight
        if needed > on_quorum and isinstance(command, KvDeleteTree) and command.in_parts:
            step = machine.smaller_step(command, on_quorum // 2)
            needed = machine.space_for(step or command).total
        if needed > room.after_checkpoint:
            raise _too_large(command, needed, room)
        if isinstance(command, SetHistory | EnableVersions):
            return None
        if needed > (on_quorum if is_optional else available):
            raise BusyError("no space left on the leader's disk until earlier writes are stored: try again")
        self._in_flight += needed
        self._last_admitted = self._last_proposed() + 1
        return step

    def can_spare(self, size: int) -> bool:
        """Return whether an entry of `size` bytes that frees nothing leaves half of the reserve for deletions."""
        node = self._node
        self._release_applied()
        room = min(room_to_apply(node.reserve, node.machine).now, node.rooms.of_quorum()) - self._in_flight
        unlogged = size + sum(map(len, self._proposals.batch))
        # An entry takes space in the log, the WAL and the state file. `room` already spares a quarter of the reserve.
        return room - pending_bytes(node.raft.replica, node.machine) - 3 * unlogged >= node.reserve.size // 4

    def admit_expiry(self, command: ExpireSessions, postponed: Container[str]) -> ExpiryAdmission:
        """Decide which sessions expire now. Small sessions are examined first, and those that are
        already `postponed` last, so that sessions that don't fit delay no others."""
        node, machine, created = self._node, self._node.machine, dict(command.sessions)
        estimated, self._estimated = self._estimated, {}
        if self._has_ample_space():
            return ExpiryAdmission({session for session, _ in command.sessions}, {})
        counts = {
            session: machine.held_key_count(session)
            for session, _ in command.sessions
            if machine.may_need_space(DestroySession(session))
        }
        admission = ExpiryAdmission({session for session, _ in command.sessions if session not in counts}, {})
        self._release_applied()
        room = min(room_to_apply(node.reserve, machine).now, node.rooms.of_quorum())
        reserve, keys_left = node.reserve.size, _KEYS_PER_TICK
        for session in sorted(counts, key=lambda session: math.inf if session in postponed else counts[session]):
            if result := estimated.get(key := (command.term, session, created[session])):
                cost = _scaled(*result, counts[session])
            elif counts[session] > _MAX_INLINE_KEYS:
                self._begin_estimate(key)
                continue
            elif keys_left > 0:
                keys_left -= _KEYS_PER_ESTIMATE + counts[session]
                cost = machine.space_for(DestroySession(session))
            else:
                continue
            headroom = _headroom_after_expiry(cost, room, reserve)
            if headroom < 0:
                admission.retry_after_s[session] = _RETRY_S + counts[session] * _RETRY_S_PER_KEY
            elif headroom >= self._in_flight:
                admission.admitted.add(session)
                self._in_flight += cost.total
                self._last_admitted = self._last_proposed() + 1
        return admission

    def admit_keys(self, command: ExpireKeys) -> bool:
        """Return whether the expiry of these keys fits on a quorum of the disks."""
        if self._has_ample_space():
            return True
        try:
            self.admit(Transaction(tuple(Step(change=KvDelete(key)) for key, _ in command.keys)), is_optional=True)
        except RequestError:
            return False
        return True

    def _begin_estimate(self, key: tuple[Term, str, Index]) -> None:
        """Start the task for a large session, unless another is running. If it fails, the expiry is postponed."""
        session = key[1]

        def done(outcome: tuple[Cost, int] | RequestError) -> None:
            self._is_estimating = False
            self._estimated[key] = (Cost(sys.maxsize), 1) if isinstance(outcome, RequestError) else outcome

        if not (self._is_estimating or self._estimated):
            self._is_estimating = True
            self._node.queries.run(
                lambda state: (state.space_for(DestroySession(session)), state.held_key_count(session)), SERVER, done
            )

    def _has_ample_space(self) -> bool:
        ample = _MAX_COST_FACTOR * self._node.machine.database_bytes
        return self._node.reserve.has_free(ample) and self._node.rooms.of_quorum() >= ample

    def _last_proposed(self) -> Index:
        return self._node.raft.replica.log.last + len(self._proposals.batch)

    def _release_applied(self) -> None:
        """Stop counting the admitted deletions once all are applied or dropped. The state may defer
        some sessions of an expiry to later entries."""
        machine = self._node.machine
        if machine.applied >= min(self._last_admitted, self._last_proposed()) and not machine.has_ending_sessions:
            self._in_flight = 0

    def _may_grow(self, growth: int) -> bool:
        """Return whether the state may grow by this many bytes, as by a put. Growth must not use the
        reserve: a server whose state file can't grow can't checkpoint, and so can't reuse its WAL."""
        node = self._node
        pending = pending_bytes(node.raft.replica, node.machine)
        return not node.lacks_space() and node.reserve.has_free(node.reserve.size // 2 + pending + growth)


def _scaled(cost: Cost, counted: int, keys: int) -> Cost:
    """Return the cost for a session that had `counted` keys at its estimate, and may have gained some."""
    factor = max(1, keys / max(1, counted))
    return Cost(int(cost.total * factor), int(cost.growth * factor))


def _headroom_after_expiry(cost: Cost, room: int, reserve: int) -> int:
    """Return the bytes that one session's expiry leaves for other deletions, or less than 0 if it does not fit."""
    if cost.total <= _ALWAYS_ADMITTED_BYTES:
        return max(room, _ALWAYS_ADMITTED_BYTES) - cost.total
    quarter = reserve // 4
    # `room` spares a quarter of the reserve, but operators size the whole reserve for their largest lease.
    headroom = room - cost.total + (quarter if reserve // 2 < cost.total <= reserve else 0)
    # Growth is permanent, so it must leave half of the reserve for the deletions that free space.
    return min(headroom, room - quarter - cost.growth) if cost.growth else headroom


def _too_large(command: Command, needed: int, room: Room) -> InvalidError:
    sizes = f"about {needed / MIB:.1f} MiB, and the leader's disk has {max(0, room.after_checkpoint) / MIB:.1f} MiB"
    if isinstance(command, SetHistory | EnableVersions):
        feature = "the watch history" if isinstance(command, SetHistory) else "these versions"
        text = f"no space left for {feature}: the expiry of the largest lease or session would need {sizes};"
        advice = "add space, or delete its keys first"
    else:
        text = f"no space left for this deletion: it needs {sizes};"
        advice = "delete fewer keys at a time, or turn the watch history off"
    return InvalidError(f"{text} {advice}", reason=reasons.NO_SPACE_TO_DELETE)
