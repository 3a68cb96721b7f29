"""The Raft invariants, checked on the whole cluster without relying on earlier checks.

These functions compare entire logs, durable and in memory, and every leader's view of every follower. That is slow,
so only paranoid runs call them, after each step. They guard against mistakes in the incremental `invariants.py`.
"""

from collections.abc import Mapping
from itertools import combinations

from coordd.raft.progress import Progress
from coordd.types import ServerId
from tests.correctness.sim.checkers.core_view import CoreView
from tests.correctness.sim.checkers.ledger import Ledger, Record, TermLog, is_quorum
from tests.correctness.sim.checkers.violation import check


def check_logs(ledger: Ledger) -> None:
    """Raise Violation if the logs, commit indexes or leaders in the ledger break an invariant."""
    logs = [(record.id, log) for record in ledger.records.values() for log in (record.submitted, record.durable)]
    for (first, log), (second, other_log) in combinations(logs, 2):
        mismatch = _log_mismatch(log, other_log)
        check(mismatch == 0, 2, "logs match at an index but not before it", first=first, second=second, index=mismatch)
    for record in ledger.records.values():
        if not record.up:
            continue
        record.check(record.commit <= ledger.commit, 6, "a commit index that no leader reached")
        # A state may be ahead of a log that lost its tail, and so ahead of the server's commit index.
        known = max(record.commit, record.durable.base, record.restored)
        record.check(record.applied <= min(known, ledger.commit), 8, "applied beyond commit")
        record.check(record.applied <= record.promised, 8, "applied beyond the own durable log")
        held = record.submitted
        for index in range(held.base, min(record.commit, held.last) + 1):
            record.check(held.term(index) == ledger.committed[index], 6, "a committed entry differs", index=index)
        if record.role == "leader":
            _check_leader_completeness(ledger, record.submitted, record.term)
    leading = [(record.term, record.id) for record in ledger.records.values() if record.up and record.role == "leader"]
    check(len({term for term, _ in leading}) == len(leading), 1, "two leaders in one term", leading=leading)
    _check_durable_quorum(ledger)
    for _, log in logs:
        _check_one_pending_configuration(ledger, log)


def check_followers(ledger: Ledger, views: Mapping[ServerId, CoreView]) -> None:
    """Raise Violation if a running core believes that its own or a follower's disk has more than it does."""
    for server, view in views.items():
        own = ledger.records[server]
        is_durable = view.durable <= own.durable.last or view.installing
        check(is_durable, 9, "believed durable before it is", server=server, durable=view.durable)
        for progress in view.peers:
            check(0 <= progress.match < progress.next, 16, "match is not below next", server=server, peer=progress.peer)
            peer = ledger.records.get(progress.peer)
            if peer is None:
                check(progress.match == 0, 16, "match for an unknown peer", server=server, peer=progress.peer)
            elif peer.hard.term <= view.term:  # otherwise a newer leader may have replaced the entries
                _check_match(own, peer, progress)


def _check_match(leader: Record, peer: Record, progress: Progress) -> None:
    """Check that the peer's disk has the entry at `match`, or has detected its loss."""
    match = progress.match
    check(match <= peer.promised, 16, "match beyond a disk", server=leader.id, peer=peer.id, match=match)
    own, theirs = leader.submitted.term(match), peer.durable.term(match)
    same = own == theirs or None in (own, theirs)
    check(same, 16, "match of another entry", server=leader.id, peer=peer.id, match=match, own=own, theirs=theirs)


def _check_one_pending_configuration(ledger: Ledger, log: TermLog) -> None:
    positions = [(index, term) for index, term in ledger.configurations if index > log.base and log.term(index) == term]
    pending = [p for p in positions if p[0] > ledger.commit or ledger.committed[p[0]] != p[1]]
    check(len(pending) <= 1, 10, "two uncommitted configurations", pending=pending)


def _log_mismatch(first_log: TermLog, second_log: TermLog) -> int:
    """Return the first index at which two logs differ although a later entry matches, or 0."""
    first, last = max(first_log.base, second_log.base) + 1, min(first_log.last, second_log.last)
    mine, theirs = (
        log.terms[first - log.base - 1 : max(first, last + 1) - log.base - 1] for log in (first_log, second_log)
    )
    if mine == theirs:
        return 0
    same = [term == another for term, another in zip(mine, theirs, strict=True)]
    agreed = max((offset for offset, equal in enumerate(same) if equal), default=-1)
    return next((first + offset for offset, equal in enumerate(same[: agreed + 1]) if not equal), 0)


def _check_leader_completeness(ledger: Ledger, log: TermLog, term: int) -> None:
    """Check that a leader has every entry that was committed in earlier terms."""
    for index in range(log.base, ledger.commit + 1):
        if ledger.committed_in[index] < term:
            check(
                log.term(index) == ledger.committed[index],
                3,
                "a leader misses a committed entry",
                index=index,
                term=term,
            )


def _check_durable_quorum(ledger: Ledger) -> None:
    """Check that the last committed entry is durable on a quorum of the committed or a later configuration."""
    commit = ledger.commit
    if not commit:
        return
    term = ledger.committed[commit]
    stored_by = {
        r.id
        for r in ledger.records.values()
        if r.durable.base >= commit
        or r.durable.term(commit) == term
        or r.lost_index >= commit  # it refuses to vote for a log without the entry
    }
    committed = max((i for (i, t) in ledger.configurations if i <= commit and ledger.committed[i] == t), default=0)
    later = [
        c for (i, t), c in ledger.configurations.items() if i > commit or (i == committed and ledger.committed[i] == t)
    ]
    check(
        any(is_quorum(c, stored_by) for c in later),
        5,
        "a committed entry lost its quorum",
        index=commit,
        stored_by=sorted(stored_by),
    )
