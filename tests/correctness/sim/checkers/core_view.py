"""The checkers' view of a Raft core. No other checker depends on the core's internals."""

from collections.abc import Collection
from typing import NamedTuple

from coordd.raft.core import Raft
from coordd.raft.output import Role
from coordd.raft.progress import Progress
from coordd.types import Index, ServerId, Term


class CoreView(NamedTuple):
    """The state of a core after a step."""

    role: Role
    term: Term
    leader: ServerId | None
    commit: Index
    last: Index
    durable: Index
    """The last index that the core believes to be durable."""
    peers: Collection[Progress]
    """A leader's progress record for each follower."""
    installing: bool = False
    """A snapshot is replacing the log. The disk may have finished before the core learns of it."""
    without_leader_for_long: bool = False
    """The server has waited so long for a leader that it may lead without a state."""


def view_of(raft: Raft) -> CoreView:
    replica = raft.replica
    log = replica.log
    peers = replica.leading.peers.values() if replica.leading is not None else ()
    return CoreView(
        replica.role,
        replica.term,
        replica.leader,
        log.commit,
        log.last,
        log.durable,
        peers,
        replica.installing,
        replica.without_leader_for_long,
    )
