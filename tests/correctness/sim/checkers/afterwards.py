"""What is judged of the servers when a run is over, from facts that were noted as they happened.

That is invariants 4, 7, 9 and 11, the end of 17, and of 10 what is true of a configuration for good: that it has voters, and that
its quorums meet those of the one before it in its log.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain, combinations, pairwise, product
from typing import NamedTuple

from coordd.types import Configuration, Index, ServerId, Term
from tests.correctness.sim.checkers.ledger import Ledger, Position
from tests.correctness.sim.checkers.rerun import Rerun
from tests.correctness.sim.checkers.violation import check

__all__ = ["Claim", "End", "Facts", "OnDisk", "judge", "judge_end"]

End = tuple[Term, Index]
"""Term and index of a log's last entry: of two logs the greater is the newer."""


class OnDisk(NamedTuple):
    term: Term
    vote: ServerId | None
    end: End


class Claim(NamedTuple):
    """What a message said of its sender's disk."""

    seen: int
    """How many of `Facts.disks` there were of that disk when the message left."""
    term: Term
    vote: ServerId | None = None
    """Whom the sender says to have given its vote in that term."""
    last: Index = 0
    """Up to where it says to have the log."""


@dataclass
class Facts:
    disks: dict[ServerId, list[OnDisk]] = field(default_factory=lambda: defaultdict(list))
    """What each disk held, after each thing that it took and at each start."""
    claims: dict[ServerId, list[Claim]] = field(default_factory=lambda: defaultdict(list))
    """By sender."""
    campaigns: dict[tuple[ServerId, Term, ServerId], list[End]] = field(default_factory=lambda: defaultdict(list))
    """(candidate, term, voter): what the candidate said of its log, each time it asked."""
    lives: dict[ServerId, list[list[tuple[Term, Index]]]] = field(default_factory=lambda: defaultdict(list))
    """Term and commit index of each life, whenever one had moved."""
    states: dict[ServerId, list[list[Index]]] = field(default_factory=lambda: defaultdict(list))
    """How far each state that a server had was applied: at first, and after each batch."""
    rows: list[tuple[ServerId, Index, int]] = field(default_factory=list)
    """Digests summed up anew from a state's rows, when they were at that index. Not of disks that may change rows by
    themselves: what those servers must do about it is judged as it happens."""


def judge(facts: Facts, ledger: Ledger, rerun: Rerun) -> None:
    """Raises: Violation."""
    for server, index, digest in facts.rows:
        check(digest == rerun.digest(index), 4, "a state is not what its log makes", server=server, index=index)
    for server, disk in facts.disks.items():
        for before, after in pairwise(disk):
            _judge_disk(server, before, after)
            if after.vote not in (None, server, before.vote if before.term == after.term else None):
                _judge_vote(facts, server, after)
        for claim in facts.claims[server]:
            _judge_claim(server, disk[: claim.seen], claim)
    for server, lives in facts.lives.items():
        for (term, commit), (next_term, next_commit) in chain.from_iterable(map(pairwise, lives)):
            check(term <= next_term, 7, "a term fell", server=server, before=term, after=next_term)
            check(commit <= next_commit, 7, "a commit index fell", server=server, before=commit, after=next_commit)
    for server, states in facts.states.items():
        for one, other in chain.from_iterable(map(pairwise, states)):
            check(one < other, 7, "a state went back", server=server, before=one, after=other)
    _judge_configurations(ledger)


def judge_end(facts: Facts, ledger: Ledger, written: Index) -> None:
    """What clients wrote last has been applied by servers that can decide (17)."""
    having = {server for server, states in facts.states.items() if states[-1][-1] >= written}
    committed = [(i, t) for i, t in ledger.configurations if i <= ledger.commit and ledger.committed[i] == t]
    configuration = ledger.configurations[max(committed)]
    decide = any(quorum <= having for quorum in _quorums(configuration))
    check(decide, 17, "most voters do not catch up", index=written, having=sorted(having))


def _judge_disk(server: ServerId, before: OnDisk, after: OnDisk) -> None:
    check(before.term <= after.term, 7, "a durable term fell", server=server, before=before, after=after)
    changed = before.term == after.term and before.vote not in (None, after.vote)
    check(not changed, 7, "a durable vote was changed", server=server, before=before, after=after)


def _judge_claim(server: ServerId, disk: Sequence[OnDisk], claim: Claim) -> None:
    """`disk`: as it had been until then."""
    if claim.vote is not None:
        true = any((held.term, held.vote) == (claim.term, claim.vote) for held in disk)
    else:
        true = disk[-1].term >= claim.term and disk[-1].end[1] >= claim.last
    check(true, 9, "a message says what is not durable", server=server, claim=claim, disk=disk[-1])


def _judge_vote(facts: Facts, voter: ServerId, disk: OnDisk) -> None:
    """It was given to somebody who had asked for it with a log no older than the voter's."""
    assert disk.vote is not None
    said = facts.campaigns.get((disk.vote, disk.term, voter), [])
    check(any(end >= disk.end for end in said), 11, "a vote for an older log", voter=voter, given=disk, asked=said)


def _judge_configurations(ledger: Ledger) -> None:
    """Of every configuration that some leader made, committed or not: by the definition, each quorum against each."""
    for position, configuration in ledger.configurations.items():
        check(bool(configuration.voters), 10, "a configuration without voters", at=position)
        before = _before(ledger, position)
        if before is not None:
            apart = [(a, b) for a in _quorums(before) for b in _quorums(configuration) if a.isdisjoint(b)]
            check(not apart, 10, "quorums of adjacent configurations miss each other", at=position, apart=apart[:1])


def _before(ledger: Ledger, position: Position) -> Configuration | None:
    """The newest configuration before this one in its log."""
    index, term = position
    while index > 1:
        index, term = index - 1, ledger.entries[index, term][0]
        if (index, term) in ledger.configurations:
            return ledger.configurations[index, term]
    return None


def _quorums(configuration: Configuration) -> set[frozenset[ServerId]]:
    """The smallest sets that decide: a majority of the voters, and while the change is joint one of the outgoing with it."""
    groups = [group for group in (configuration.voters, configuration.outgoing) if group]
    majorities = [combinations(group, len(group) // 2 + 1) for group in groups]
    return {frozenset(chain.from_iterable(chosen)) for chosen in product(*majorities)}
