"""The safety properties that involve several servers or several moments.

These are election safety, leader completeness, state machine safety, durability on a quorum, exclusive leases and
linearizable reads.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from coordd.raft.output import Role
from coordd.raft.quorum import VoterSets
from coordd.types import Index, ServerId, Term
from tests.correctness.model_check.raft.canonical import NOW
from tests.support.raft.server import RaftServer

Entry = tuple[Term, bytes]


class View(NamedTuple):
    """The part of a server's state that the checks compare."""

    id: ServerId
    boot: int
    term: Term
    role: Role
    voter_sets: VoterSets
    base: Index
    log: list[Entry]
    """The entries after `base`."""
    commit: Index
    reported: Index
    """The highest index whose result clients may have seen."""
    lease: bool
    writing: bool
    saved_term: Term
    disk_base: Index
    disk: list[Entry]
    forwarded: tuple[int, ...]
    """The reads that the server has forwarded to its leader."""


def view_of(server: RaftServer) -> View:
    r, log, disk = server.replica, server.replica.log, server.disk
    assert r.reported <= max(disk.last, disk.applied), f"{server.id} applies {r.reported}, but its disk has {disk.last}"
    return View(
        id=server.id,
        boot=server.boot,
        term=r.term,
        role=r.role,
        voter_sets=r.voter_sets,
        base=log.base_index,
        log=[(log.term(at) or 0, log.entry(at)) for at in range(log.base_index + 1, log.last + 1)],
        commit=log.commit,
        reported=r.reported,
        lease=server.raft.lease_valid(NOW),
        writing=bool(server.jobs),
        saved_term=disk.hard_state.term,
        disk_base=disk.base.index,
        disk=list(disk.entries),
        forwarded=tuple(r.forwarded),
    )


class History(NamedTuple):
    committed: tuple[tuple[Entry, Term], ...] = ()
    """Each committed entry, with the term in which it was committed."""
    leaders: tuple[tuple[Term, tuple[ServerId, int]], ...] = ()
    """The leader of each term, with its boot number."""
    visible: Index = 0
    """The highest index whose result clients may have seen."""
    reads: tuple[tuple[int, ServerId, Index], ...] = ()
    """The pending reads: their number, their server, and `visible` when they began."""

    def after(self, view: View) -> History:
        """Return the history extended by a server's state, or raise AssertionError if the state contradicts it."""
        committed, leaders = self.committed, self.leaders
        for at in range(view.base, view.commit):
            if at == len(committed):
                committed += ((view.log[at - view.base], view.term),)
            same = committed[at][0] == view.log[at - view.base]
            assert same, f"{view.id} has committed a different entry {at + 1}"
        if view.role is Role.LEADER:
            for at, (entry, term) in enumerate(committed):
                has = at < view.base or term >= view.term or entry in view.log[at - view.base :][:1]
                assert has, f"{view.id} leads term {view.term} without entry {at + 1}, committed in term {term}"
            leaders = tuple(sorted({*leaders, (view.term, (view.id, view.boot))}))
            assert len(dict(leaders)) == len(leaders), f"two leaders in one term: {leaders}"
        visible = max(self.visible, view.reported)
        if view.lease:
            newest = leaders[-1][0] == view.term and view.commit >= visible
            assert newest, f"{view.id} has a lease in term {view.term}, but {leaders[-1]} led and clients saw {visible}"
        return History(committed, leaders, visible, self.reads)

    def offers(self, index: Index, view: View) -> bool:
        """Return whether some server may have a state at `index` that matches this server's log."""
        return index <= self.visible and self.committed[index - 1][0] in view.disk[index - view.disk_base - 1 :][:1]

    def read_started(self, server: ServerId, number: int) -> History:
        return self._replace(reads=(*self.reads, (number, server, self.visible)))

    def reads_answered(self, indexes: Mapping[int, Index | None]) -> History:
        """Remove answered reads. Raise AssertionError if one misses what clients had seen before it began."""
        for number, server, visible in self.reads:
            index = indexes.get(number)
            assert index is None or index >= visible, f"{server} reads at {index}, but clients had seen {visible}"
        return self._replace(reads=tuple(read for read in self.reads if read[0] not in indexes))


def check_durable(view: View, servers: Iterable[View]) -> None:
    """Check that a majority has the last committed entry of `view` on disk."""
    for voters in view.voter_sets:
        entry = view.log[view.commit - view.base - 1]
        holders = [
            server.id
            for server in servers
            if server.id in voters
            and (view.commit <= server.disk_base or entry in server.disk[view.commit - server.disk_base - 1 :][:1])
        ]
        assert 2 * len(holders) > len(voters), (
            f"{view.id} has {view.commit} committed, which only {holders} have on disk"
        )
