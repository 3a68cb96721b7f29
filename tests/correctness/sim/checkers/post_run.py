"""Post-run checks of the servers, on facts that were recorded during a paranoid run.

They cover invariants 4, 7, 9 and 11, the last step of 17, and two parts of 10: each configuration has voters, and
its quorums intersect those of its predecessor.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain, combinations, pairwise, product
from typing import NamedTuple

from coordd.types import Configuration, Index, ServerId, Term
from tests.correctness.sim.checkers.ledger import Ledger, Position
from tests.correctness.sim.checkers.replay import Replay
from tests.correctness.sim.checkers.violation import check

LogEnd = tuple[Term, Index]
"""Term and index of a log's last entry. The greater value belongs to the more up-to-date log."""


class OnDisk(NamedTuple):
    term: Term
    vote: ServerId | None
    end: LogEnd


class Claim(NamedTuple):
    """A message's claim about its sender's disk."""

    seen: int
    """The number of states in `Facts.disks` for the sender when it sent the message."""
    term: Term
    vote: ServerId | None = None
    """The candidate for which the sender claims to have voted in that term."""
    last: Index = 0
    """The last index that the sender claims to have stored."""


@dataclass
class Facts:
    disks: dict[ServerId, list[OnDisk]] = field(default_factory=lambda: defaultdict(list))
    """The state of each disk after each write and at each start."""
    claims: dict[ServerId, list[Claim]] = field(default_factory=lambda: defaultdict(list))
    campaigns: dict[tuple[ServerId, Term, ServerId], list[LogEnd]] = field(default_factory=lambda: defaultdict(list))
    """(candidate, term, voter): the end of the candidate's log in each of its requests."""
    incarnations: dict[ServerId, list[list[tuple[Term, Index]]]] = field(default_factory=lambda: defaultdict(list))
    """For each incarnation, the term and commit index after each change."""
    states: dict[ServerId, list[list[Index]]] = field(default_factory=lambda: defaultdict(list))
    """For each state machine that a server had, the applied index when it was opened and after each batch."""
    rows: list[tuple[ServerId, Index, int]] = field(default_factory=list)
    """Digests recomputed from a state's rows, with the applied index. Faulty disks are left out."""


def check_facts(facts: Facts, ledger: Ledger, replay: Replay) -> None:
    """Raise Violation if the facts break an invariant."""
    for server, index, digest in facts.rows:
        check(digest == replay.digest(index), 4, "a state differs from a replay of the log", server=server, index=index)
    for server, disk in facts.disks.items():
        for before, after in pairwise(disk):
            _check_hard_state(server, before, after)
            if after.vote not in (None, server, before.vote if before.term == after.term else None):
                _check_vote(facts, server, after)
        for claim in facts.claims[server]:
            _check_claim(server, disk[: claim.seen], claim)
    for server, incarnations in facts.incarnations.items():
        for (term, commit), (next_term, next_commit) in chain.from_iterable(map(pairwise, incarnations)):
            check(term <= next_term, 7, "a term decreased", server=server, before=term, after=next_term)
            check(commit <= next_commit, 7, "a commit index decreased", server=server, before=commit, after=next_commit)
    for server, states in facts.states.items():
        for earlier, later in chain.from_iterable(map(pairwise, states)):
            check(earlier < later, 7, "an applied index decreased", server=server, before=earlier, after=later)
    _check_configurations(ledger)


def check_quorum_caught_up(facts: Facts, ledger: Ledger, written: Index) -> None:
    """Check that a quorum has applied the last acknowledged write (invariant 17)."""
    caught_up = {server for server, states in facts.states.items() if states[-1][-1] >= written}
    committed = [(i, t) for i, t in ledger.configurations if i <= ledger.commit and ledger.committed[i] == t]
    configuration = ledger.configurations[max(committed)]
    is_quorum = any(quorum <= caught_up for quorum in _quorums(configuration))
    check(is_quorum, 17, "most voters do not catch up", index=written, caught_up=sorted(caught_up))


def _check_hard_state(server: ServerId, before: OnDisk, after: OnDisk) -> None:
    check(before.term <= after.term, 7, "a durable term decreased", server=server, before=before, after=after)
    changed = before.term == after.term and before.vote not in (None, after.vote)
    check(not changed, 7, "a durable vote was changed", server=server, before=before, after=after)


def _check_claim(server: ServerId, disk: Sequence[OnDisk], claim: Claim) -> None:
    """Check a claim against `disk`, the states of the sender's disk before the message was sent."""
    if claim.vote is not None:
        is_true = any((held.term, held.vote) == (claim.term, claim.vote) for held in disk)
    else:
        is_true = disk[-1].term >= claim.term and disk[-1].end[1] >= claim.last
    check(is_true, 9, "a message claims state that is not durable", server=server, claim=claim, disk=disk[-1])


def _check_vote(facts: Facts, voter: ServerId, disk: OnDisk) -> None:
    """Check that the candidate requested the vote with a log at least as up to date as the voter's."""
    assert disk.vote is not None
    requests = facts.campaigns.get((disk.vote, disk.term, voter), [])
    check(
        any(end >= disk.end for end in requests),
        11,
        "a vote for an older log",
        voter=voter,
        given=disk,
        requests=requests,
    )


def _check_configurations(ledger: Ledger) -> None:
    """Check every configuration, committed or not, by comparing all pairs of quorums."""
    for position, configuration in ledger.configurations.items():
        check(bool(configuration.voters), 10, "a configuration without voters", at=position)
        before = _predecessor(ledger, position)
        if before is not None:
            disjoint = [(a, b) for a in _quorums(before) for b in _quorums(configuration) if a.isdisjoint(b)]
            check(
                not disjoint, 10, "quorums of adjacent configurations are disjoint", at=position, disjoint=disjoint[:1]
            )


def _predecessor(ledger: Ledger, position: Position) -> Configuration | None:
    """Return the previous configuration in the same log."""
    index, term = position
    while index > 1:
        index, term = index - 1, ledger.entries[index, term][0]
        if (index, term) in ledger.configurations:
            return ledger.configurations[index, term]
    return None


def _quorums(configuration: Configuration) -> set[frozenset[ServerId]]:
    """Return all minimal quorums. In a joint configuration they contain a majority of both voter sets."""
    groups = [group for group in (configuration.voters, configuration.outgoing) if group]
    is_quorum = [combinations(group, len(group) // 2 + 1) for group in groups]
    return {frozenset(chain.from_iterable(chosen)) for chosen in product(*is_quorum)}
