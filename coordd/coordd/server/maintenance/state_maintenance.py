"""Keeps the state durable and intact: checkpoints, scrubbing, and divergence detection.

At every multiple of `compare_every_entries`, each server sends its state digest to the others. If a
majority has a different digest, or if its own file is corrupt, a server discards its state and
resyncs.
"""

import math
from collections.abc import Callable
from enum import StrEnum

from coordd.messages.peer import StateDigest
from coordd.raft.quorum import has_quorum
from coordd.server.consensus.node import Node
from coordd.server.deps import AppliedBatch, Deps
from coordd.server.maintenance.compaction import Compaction
from coordd.server.maintenance.scrubbing import Scrubbing
from coordd.state.schema import SCHEMA_VERSION
from coordd.types import Index, ServerId

_KEPT = 8


class Verdict(StrEnum):
    """The result for an index at which digests differ."""

    WRONG = "most voters agree on another state than this server's"
    OTHERS_WRONG = "most voters agree with this server's state, another server does not"
    UNDECIDED = "states differ, and no majority agrees on one"


class Comparison:
    """Compares the servers' state digests at equal indexes.

    Equal logs give equal states (rule 91), so a mismatch means that one state is wrong. The digest
    of a quorum is taken as correct. If no quorum agrees, an alarm is raised once per index, and all
    servers keep their states. `has_quorum(holds)` returns whether the servers that satisfy `holds`
    are a quorum.
    """

    def __init__(self, me: ServerId, has_quorum: Callable[[Callable[[ServerId], bool]], bool]) -> None:
        self._me = me
        self._has_quorum = has_quorum
        self._digests: dict[ServerId, dict[Index, bytes]] = {}
        self._reported: set[Index] = set()

    def note(self, server: ServerId, index: Index, digest: bytes) -> Verdict | None:
        """Record a server's digest. Return the verdict if there is one, at most once per index."""
        digests = self._digests.setdefault(server, {})
        digests[index] = digest
        verdict = self._compare(index)
        if len(digests) > _KEPT:
            oldest = min(digests)
            verdict = verdict or self._compare(oldest, last=server == self._me)
            del digests[oldest]
            if server == self._me:
                self._reported.discard(oldest)
        return verdict

    def forget_own(self) -> None:
        """Forget this server's digests, because its state was replaced. The new state may be wrong
        at the same index."""
        self._digests.pop(self._me, None)
        self._reported.clear()

    def keep_only(self, members: set[ServerId]) -> None:
        """Forget the digests of servers that are no longer members."""
        for server in self._digests.keys() - members:
            del self._digests[server]

    def _compare(self, index: Index, last: bool = False) -> Verdict | None:
        """Compare the digests at an index. `last` means that no more of them are expected."""
        known = {server: digests[index] for server, digests in self._digests.items() if index in digests}
        own = known.get(self._me)
        if own is None or index in self._reported or set(known.values()) == {own}:
            return None
        verdict = self._decide(known, own)
        if verdict is not None or last:
            self._reported.add(index)
            return verdict or Verdict.UNDECIDED
        return None

    def _decide(self, known: dict[ServerId, bytes], own: bytes) -> Verdict | None:
        """Return the verdict, or None if it depends on digests that have not arrived yet."""
        undecided = False
        for digest in sorted(set(known.values())):
            if self._has_quorum(_holding(digest, known)):
                return Verdict.OTHERS_WRONG if digest == own else Verdict.WRONG
            undecided |= self._has_quorum(_holding(digest, known, otherwise=digest))
        return None if undecided else Verdict.UNDECIDED


def _holding(digest: bytes, known: dict[ServerId, bytes], otherwise: bytes = b"") -> Callable[[ServerId], bool]:
    return lambda server: known.get(server, otherwise) == digest


_KIND = f"rows-{SCHEMA_VERSION}"
_DIGEST_BYTES = 16
_IDLE_CHECK_S = 1.0
"""How often a server without writes checks its files and the free disk space."""


class StateMaintenance:
    """The maintenance of one server's state. It is created before the node starts."""

    def __init__(self, node: Node, deps: Deps, snapshots: Callable[[], list[Index]]) -> None:
        """See `Compaction` for `snapshots`."""
        self._me = deps.me
        self._node = node
        self._deps = deps
        self._every = deps.settings.storage.compare_every_entries
        self._state_file = node.state_file
        self._long_entries = node.observed.long_entries
        self._checked_at = -math.inf
        replica = node.raft.replica
        self._comparison = Comparison(self._me, lambda holds: has_quorum(replica.voter_sets, holds))
        self.compaction = Compaction(node, deps, snapshots)
        self.scrubbing = Scrubbing(node, deps)

    def max_batch_entries(self, maximum: int) -> int:
        """Return how many entries to apply in one batch, stopping at the next digest comparison."""
        return min(maximum, self._every - self._node.machine.applied % self._every)

    def applied(self, batch: AppliedBatch, now: float) -> None:
        self.compaction.applied(batch.size)
        index = self._node.machine.applied
        if index % self._every == 0:
            self._compare(index, now)
        if self._long_entries != self._node.observed.long_entries:
            # The next entry may be long too, and begin before the loop calls `run_once`.
            self._long_entries = self._node.observed.long_entries
            self.scrubbing.run_once(now)

    @property
    def next_at(self) -> float:
        """Return when `run_once` has to be called next."""
        return min(self.scrubbing.next_at, self.compaction.next_at)

    def run_once(self, now: float) -> None:
        """Continue scrubbing and vacuuming. Raises: DamagedError if the state is corrupt and no
        other server can replace it."""
        if now >= self.compaction.next_at:
            self.compaction.run_once(now)
        elif not self._node.is_applying_long_entry:  # its commit may run concurrently with the loop
            self.scrubbing.run_once(now)

    def tick(self, now: float) -> None:
        metrics = self._deps.server_metrics
        metrics.scrubs, metrics.scrub_age_seconds = self.scrubbing.done, round(self.scrubbing.age(now), 1)
        if now - self._checked_at >= _IDLE_CHECK_S or not self.compaction.is_idle(now):
            self._checked_at = now
            self.compaction.run_once(now)
            self._node.renew_reserve(now)

    # --- comparison ---------------------------------------------------------------------------------------------------

    def _compare(self, index: Index, now: float) -> None:
        me = self._me
        self._follow_state()
        members = {member.id for member in self._node.members}
        self._comparison.keep_only(members | {me})
        digest = self._node.machine.digest.to_bytes(_DIGEST_BYTES, "big")
        for peer in sorted(members - {me}):
            self._deps.links.send(StateDigest(me, peer, index, _KIND, digest))
        self._deps.server_metrics.digests_compared += 1
        self._handle_verdict(self._comparison.note(me, index, digest), index, now)

    def _follow_state(self) -> None:
        """Forget this server's digests if its state was replaced."""
        if self._state_file != self._node.state_file:
            self._state_file = self._node.state_file
            self._comparison.forget_own()

    def heard(self, message: StateDigest, now: float) -> None:
        """Compare the digest of another server's state, if it was computed in the same way."""
        self._follow_state()
        configuration = self._node.configuration
        if message.kind == _KIND and configuration is not None and configuration.member(message.sender) is not None:
            verdict = self._comparison.note(message.sender, message.index, message.digest)
            self._handle_verdict(verdict, message.index, now)

    def _handle_verdict(self, verdict: Verdict | None, index: Index, now: float) -> None:
        if verdict is None:
            return
        self._deps.server_metrics.digests_differed += 1
        self._deps.log.error("states differ", index=index, verdict=verdict.value)
        if verdict is Verdict.WRONG:
            self._node.lose_state(verdict.value, now)
