"""What the past forbids: the properties of Raft that concern more than one server, or more than one moment."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from coordd.raft.output import Role
from coordd.raft.quorum import VoterSets
from coordd.types import Index, ServerId, Term
from tests.correctness.model_check.raft.frozen import NOW
from tests.unit.raft.server import RaftServer

__all__ = ["History", "View", "check_durable", "view_of"]

Entry = tuple[Term, bytes]


class View(NamedTuple):
    """What others may know of a server, and what the checks compare."""

    id: ServerId
    boot: int
    term: Term
    role: Role
    voter_sets: VoterSets
    base: Index
    log: list[Entry]
    """The entries behind `base`."""
    commit: Index
    reported: Index
    """Up to here clients may have seen results."""
    lease: bool
    writing: bool
    saved_term: Term
    disk_base: Index
    disk: list[Entry]
    asked: tuple[int, ...]
    """Reads that it has sent on to its leader."""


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
        asked=tuple(r.forwarded),
    )


class History(NamedTuple):
    committed: tuple[tuple[Entry, Term], ...] = ()
    """Each committed entry, with the term in which it was committed."""
    leaders: tuple[tuple[Term, tuple[ServerId, int]], ...] = ()
    """Who led each term, with the boot in which it did."""
    shown: Index = 0
    """Up to here clients may have seen results."""
    reads: tuple[tuple[int, ServerId, Index], ...] = ()
    """Reads without an answer: number, who was asked, and what clients may have seen before."""

    def after(self, view: View) -> "History":
        """Add what a server shows. Raises: AssertionError if that contradicts the history."""
        committed, leaders = self.committed, self.leaders
        for at in range(view.base, view.commit):
            if at == len(committed):
                committed += ((view.log[at - view.base], view.term),)
            same = committed[at][0] == view.log[at - view.base]
            assert same, f"{view.id} has another entry {at + 1} committed than was before"
        if view.role is Role.LEADER:
            for at, (entry, term) in enumerate(committed):
                has = at < view.base or term >= view.term or entry in view.log[at - view.base :][:1]
                assert has, f"{view.id} leads term {view.term} without entry {at + 1}, committed in term {term}"
            leaders = tuple(sorted({*leaders, (view.term, (view.id, view.boot))}))
            assert len(dict(leaders)) == len(leaders), f"two leaders in one term: {leaders}"
        shown = max(self.shown, view.reported)
        if view.lease:
            newest = leaders[-1][0] == view.term and view.commit >= shown
            assert newest, f"{view.id} has a lease in term {view.term}, but {leaders[-1]} led and {shown} were shown"
        return History(committed, leaders, shown, self.reads)

    def offers(self, index: Index, view: View) -> bool:
        """Return whether some server may have a state up to `index` that fits the log of this one."""
        return index <= self.shown and self.committed[index - 1][0] in view.disk[index - view.disk_base - 1 :][:1]

    def asked(self, server: ServerId, number: int) -> "History":
        return self._replace(reads=(*self.reads, (number, server, self.shown)))

    def answered(self, answers: Mapping[int, Index | None]) -> "History":
        """End reads. Raises: AssertionError if one misses what clients had seen before it began."""
        for number, server, shown in self.reads:
            index = answers.get(number)
            assert index is None or index >= shown, f"{server} reads at {index}, {shown} had been shown before"
        return self._replace(reads=tuple(read for read in self.reads if read[0] not in answers))


def check_durable(view: View, servers: Iterable[View]) -> None:
    """Check that a majority has the last committed entry of `view` on disk."""
    for voters in view.voter_sets:
        entry = view.log[view.commit - view.base - 1]
        have = [
            one.id
            for one in servers
            if one.id in voters
            and (view.commit <= one.disk_base or entry in one.disk[view.commit - one.disk_base - 1 :][:1])
        ]
        assert 2 * len(have) > len(voters), f"{view.id} has {view.commit} committed, which only {have} have on disk"
