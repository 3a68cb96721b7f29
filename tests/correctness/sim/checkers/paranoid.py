"""The same invariants from scratch: everything compared with everything after each step, believing no induction.

Slow; a run that passes `invariants.py` must pass here too. What is compared are whole logs, on disk and in memory, and what
every leader believes of every other server, whoever has just taken a step.
"""

from collections.abc import Mapping
from itertools import combinations

from coordd.raft.progress import Progress
from coordd.types import ServerId
from tests.correctness.sim.checkers.ledger import Ledger, Record, TermLog, majorities
from tests.correctness.sim.checkers.look import Look
from tests.correctness.sim.checkers.violation import check

__all__ = ["followers", "from_scratch"]


def from_scratch(ledger: Ledger) -> None:
    """Raises: Violation."""
    logs = [(record.id, log) for record in ledger.records.values() for log in (record.submitted, record.durable)]
    for (one, log), (other, another) in combinations(logs, 2):
        place = _disagreement(log, another)
        check(place == 0, 2, "logs agree on an entry but not on what is before it", one=one, other=other, index=place)
    for record in ledger.records.values():
        if not record.up:
            continue
        check(record.commit <= ledger.commit, 6, "a commit index that nobody reached", server=record.id)
        # A state may be ahead of a log that has forgotten its end, and nothing behind that end is called committed there.
        known = max(record.commit, record.durable.base, record.restored)
        check(record.applied <= min(known, ledger.commit), 8, "applied beyond commit", server=record.id)
        check(record.applied <= record.promised, 8, "applied beyond the own durable log", server=record.id)
        held = record.submitted
        for index in range(held.base, min(record.commit, held.last) + 1):
            check(
                held.term(index) == ledger.committed[index],
                6,
                "a committed entry is another",
                server=record.id,
                index=index,
            )
        if record.role == "leader":
            _complete(ledger, record.submitted, record.term)
    leading = [(record.term, record.id) for record in ledger.records.values() if record.up and record.role == "leader"]
    check(len({term for term, _ in leading}) == len(leading), 1, "two leaders in one term", leading=leading)
    _durable(ledger)
    for _, log in logs:
        _one_change(ledger, log)


def followers(ledger: Ledger, looks: Mapping[ServerId, Look]) -> None:
    """What the cores believe of the disks, their own and others', is true. `looks`: at all that run. Raises: Violation."""
    for server, look in looks.items():
        own = ledger.records[server]
        there = look.durable <= own.durable.last or look.installing
        check(there, 9, "believed durable before it is", server=server, durable=look.durable)
        for progress in look.peers:
            check(0 <= progress.match < progress.next, 16, "match and next", server=server, peer=progress.peer)
            peer = ledger.records.get(progress.peer)
            if peer is None:
                check(progress.match == 0, 16, "match of nobody", server=server, peer=progress.peer)
            elif peer.hard.term <= look.term:  # else a newer leader may have replaced it
                _matches(own, peer, progress)


def _matches(leader: Record, peer: Record, progress: Progress) -> None:
    """The peer's disk has what it is believed to have, or knows that it lost it."""
    match = progress.match
    check(match <= peer.promised, 16, "match beyond a disk", server=leader.id, peer=peer.id, match=match)
    one, other = leader.submitted.term(match), peer.durable.term(match)
    same = one == other or None in (one, other)
    check(same, 16, "match of another entry", server=leader.id, peer=peer.id, match=match, own=one, theirs=other)


def _one_change(ledger: Ledger, log: TermLog) -> None:
    """No log has two configurations that are not committed."""
    positions = [(index, term) for index, term in ledger.configurations if index > log.base and log.term(index) == term]
    pending = [p for p in positions if p[0] > ledger.commit or ledger.committed[p[0]] != p[1]]
    check(len(pending) <= 1, 10, "two uncommitted configurations", pending=pending)


def _disagreement(one: TermLog, other: TermLog) -> int:
    """The first index that differs although a later entry is the same; 0: the logs match."""
    first, last = max(one.base, other.base) + 1, min(one.last, other.last)
    mine, theirs = (log.terms[first - log.base - 1 : max(first, last + 1) - log.base - 1] for log in (one, other))
    if mine == theirs:
        return 0
    same = [term == another for term, another in zip(mine, theirs, strict=True)]
    agreed = max((place for place, equal in enumerate(same) if equal), default=-1)
    return next((first + place for place, equal in enumerate(same[: agreed + 1]) if not equal), 0)


def _complete(ledger: Ledger, log: TermLog, term: int) -> None:
    """A leader has every entry that was committed in the terms before its own."""
    for index in range(log.base, ledger.commit + 1):
        if ledger.committed_in[index] < term:
            check(
                log.term(index) == ledger.committed[index],
                3,
                "a leader misses a committed entry",
                index=index,
                term=term,
            )


def _durable(ledger: Ledger) -> None:
    """The newest committed entry is on a deciding set of disks, by the newest committed configuration or a later one."""
    commit = ledger.commit
    if not commit:
        return
    term = ledger.committed[commit]
    having = {
        r.id
        for r in ledger.records.values()
        if r.durable.base >= commit
        or r.durable.term(commit) == term
        or r.owes >= commit  # who owes votes for nobody without it
    }
    committed = max((i for (i, t) in ledger.configurations if i <= commit and ledger.committed[i] == t), default=0)
    later = [
        c for (i, t), c in ledger.configurations.items() if i > commit or (i == committed and ledger.committed[i] == t)
    ]
    check(
        any(majorities(c, having) for c in later),
        5,
        "a committed entry left its quorum",
        index=commit,
        having=sorted(having),
    )
