"""The definition of a quorum by brute force, with which the tests compare the core's arithmetic."""

from itertools import combinations

from coordd.raft.quorum import VoterSets
from coordd.types import ServerId


def decide(voter_sets: VoterSets, agreeing: set[ServerId]) -> bool:
    """Return whether `agreeing` contains a majority of each voter set."""
    return all(any(map(agreeing.issuperset, combinations(voters, len(voters) // 2 + 1))) for voters in voter_sets)
