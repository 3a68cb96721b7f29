"""Counts majorities. Pure.

Outside a change of members there is one voter set. During one there are two, and a decision needs a
majority of each (thesis 4.3). With the sets (s1, s2, s3) and (s2, s3, s4), the votes of s1 and s2
are a majority of the first set only.
"""

from collections.abc import Callable, Mapping
from enum import Enum
from typing import TypeAlias

from coordd.types import Configuration, ServerId

VoterSets: TypeAlias = tuple[tuple[ServerId, ...], ...]
"""One or two voter sets that must each agree. Empty before bootstrap, when nothing can be
decided."""


class VoteResult(Enum):
    """The state of a count of votes."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def voter_sets_of(configuration: Configuration) -> VoterSets:
    if configuration.outgoing:
        return (configuration.voters, configuration.outgoing)
    return (configuration.voters,)


def agreed(voter_sets: VoterSets, value_of: Callable[[ServerId], int]) -> int:
    """Return the highest value that a majority of each voter set has reached, or 0.

    With the values 5, 7 and 9 that is 7. With n sorted values it is the one at position (n - 1) //
    2.
    """
    if not voter_sets:
        return 0
    lowest = None
    for voters in voter_sets:
        if not voters:
            return 0
        value = sorted(map(value_of, voters))[(len(voters) - 1) // 2]
        if lowest is None or value < lowest:
            lowest = value
    return lowest or 0


def has_quorum(voter_sets: VoterSets, is_member: Callable[[ServerId], bool]) -> bool:
    """Return whether the servers for which `is_member` is true are a majority of each voter set."""
    return bool(voter_sets) and agreed(voter_sets, lambda server: int(is_member(server))) == 1


def count_votes(voter_sets: VoterSets, votes: Mapping[ServerId, bool]) -> VoteResult:
    """Count votes. The result is LOST as soon as a voter set can't reach its majority any more.
    Votes of other servers don't count."""
    if has_quorum(voter_sets, lambda server: votes.get(server, False)):
        return VoteResult.WON
    if has_quorum(voter_sets, lambda server: votes.get(server, True)):
        return VoteResult.PENDING
    return VoteResult.LOST
