"""The scopes of the search. Each names a few kinds of events, and gives each kind a budget.

Messages need no budget: they may arrive late, repeatedly, in any order or never.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec

from coordd.messages.peer import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    RaftMessage,
    RequestVote,
    VoteResponse,
)
from coordd.raft import events
from coordd.raft.output import Role
from tests.support.raft.cluster import RaftCluster, member, sid

Action = tuple[object, ...]
"""The name of a method of `RaftCluster`, and its arguments after the server's name."""

WAIT = 0.1
"""Seconds that pass in one `wait`."""


def _remove(names: str) -> Action:
    return ("step", events.ChangeRequested(events.RemoveServers(tuple(map(sid, names))), force=True))


ACTIONS: dict[str, list[Action]] = {
    "add": [("step", events.ChangeRequested(events.AddServer(member("d", promote=True)), force=True))],
    "back_off": [("back_off",)],
    "compact": [("compact", 2)],
    "forget": [("lose_entries", 1)],
    "lose_state": [("step", events.StateLost())],
    "leader_gone": [("step", events.Ticked(leader_gone=True))],
    "persist": [("persist", 1)],
    "propose": [("propose", "x")],
    "read": [("read", 1), ("read", 2), ("read", 3)],
    "remove": [_remove("c"), _remove("a"), _remove("bc")],
    "replace": [("step", events.ChangeRequested(events.ReplaceVoter(sid("c"), sid("d")), force=True))],
    "replace_leader": [("replace_leader",)],
    "restart": [("restart",)],
    "restore_state": [("restore_state", index) for index in (1, 2, 3)],
    "tick": [("tick",)],
    "transfer": [("step", events.TransferRequested(sid("b")))],
    "wait": [("advance", WAIT)],
}
"""The events of each kind. `tick`: an election timer or a leader's heartbeat timer fires."""


def _elect(cluster: RaftCluster) -> None:
    cluster.elect("a")


def _join(cluster: RaftCluster) -> None:
    cluster.elect("a")
    cluster.add("d", empty=True)


def _add_standby(cluster: RaftCluster) -> None:
    """Add d as a standby. The leader has a lease, but b has missed its heartbeats, so b's election timer is due."""
    _join(cluster)
    standby = msgspec.structs.replace(member("d", voter=False), standby=True)
    cluster.step("a", events.ChangeRequested(events.AddServer(standby)))
    cluster.settle()
    cluster.run(0.2)
    cluster.isolate("b")
    for _ in range(6):
        cluster.heartbeat("a")
        cluster.settle()
    cluster.heal()


def _unannounced_commit(cluster: RaftCluster) -> None:
    """Commit an entry on a and b, so that c lacks it and only a knows that it is committed."""
    cluster.elect("a")
    cluster.isolate("c")
    cluster.propose("a", "x")
    cluster.persist("a")
    cluster.deliver(AppendEntries)
    cluster.persist("b")
    cluster.deliver(AppendResponse)
    cluster.drop()
    cluster.heal()


def _conflicting_entries(cluster: RaftCluster) -> None:
    """Give a and b last entries of different terms, of which c has neither (figure 8 of the Raft paper)."""
    cluster.elect("a")
    cluster.propose("a", "x")
    cluster.persist("a")
    cluster.drop()
    cluster.isolate("a")
    cluster.campaign("b")
    while cluster.role("b") is not Role.LEADER:
        cluster.deliver((RequestVote, VoteResponse))
        cluster.persist("b")
        cluster.persist("c")
    cluster.drop()
    cluster.heal()
    cluster.heartbeat("b")
    cluster.deliver(Heartbeat, "b", "a")
    cluster.drop()
    for name in "abc":
        cluster.persist(name)


def _one_behind(cluster: RaftCluster) -> None:
    """Commit an entry that c lacks."""
    cluster.elect("a")
    cluster.isolate("c")
    cluster.propose("a", "x")
    cluster.settle()
    cluster.heal()


def _behind_and_due(cluster: RaftCluster) -> None:
    """Commit an entry that c lacks, and withhold heartbeats from c until its election timer is due."""
    _one_behind(cluster)
    cluster.isolate("c")
    for _ in range(6):
        cluster.heartbeat_round("a")
    cluster.heal()


HEARTBEATS: tuple[type[RaftMessage], ...] = (Heartbeat, HeartbeatResponse)


class Scope(NamedTuple):
    short: Mapping[str, int]
    """The budgets in the ordinary tests: how often each kind of event may happen.

    With a budget for `wait`, timers fire when they are due. Without one they may fire at any time.
    """
    long: Mapping[str, int]
    """The budgets of `python -m tests.correctness.model_check.raft`, where each can be changed."""
    begin: Callable[[RaftCluster], None] = _elect
    lost: tuple[type[RaftMessage], ...] = ()
    """Messages that never arrive, which keeps the search small."""
    late_writes: bool = False
    """Whether a write may become durable at any later time. Otherwise it is durable at once."""
    late_pre_votes: bool = False
    """Whether answers to pre-votes may be late. Otherwise they arrive at once."""
    symmetric: str = ""
    """Interchangeable servers. States that differ only by a permutation of them are visited once."""
    voters: str = "abc"
    joining: str = ""
    """A server that `begin` creates, and that is not a voter yet."""
    clocks: Mapping[str, float] = {}
    """How many seconds pass on a server's clock in one second, if not one."""
    priorities: Mapping[str, int] = {}
    append_entries: int = 1024
    """The maximum number of entries in one append."""

    @property
    def servers(self) -> str:
        return self.voters + self.joining


SCOPES = {
    # Elections only.
    "votes": Scope(
        {"tick": 1, "restart": 1},
        {"tick": 2, "restart": 1},
        begin=lambda _: None,
        lost=(*HEARTBEATS, AppendEntries),
        late_writes=True,
        late_pre_votes=True,
        symmetric="abc",
    ),
    # Entries, commits and new leaders.
    "log": Scope({"tick": 1, "propose": 1}, {"tick": 2, "propose": 1}, lost=HEARTBEATS, symmetric="bc"),
    # The same, with writes that become durable late.
    "disk": Scope(
        {"tick": 1, "propose": 0, "restart": 0},
        {"tick": 1, "propose": 1, "restart": 1},
        lost=HEARTBEATS,
        late_writes=True,
        symmetric="bc",
    ),
    # Entries of earlier terms, sent one by one.
    "figure8": Scope({"tick": 1}, {"tick": 2}, _conflicting_entries, HEARTBEATS, append_entries=1),
    # ReadIndex at any server.
    "reads": Scope({"tick": 1, "propose": 0, "read": 1}, {"tick": 1, "propose": 1, "read": 1}, symmetric="bc"),
    # Lease reads while time passes.
    "lease": Scope(
        {"wait": 2, "tick": 1, "leader_gone": 0, "restart": 1},
        {"wait": 3, "tick": 1, "leader_gone": 1, "restart": 1},
        symmetric="bc",
    ),
    # Leadership transfer.
    "transfer": Scope({"wait": 1, "transfer": 1, "propose": 0}, {"wait": 3, "transfer": 1, "propose": 0}),
    # One or two servers leave.
    "remove": Scope({"remove": 1, "tick": 0}, {"remove": 1, "tick": 1}, lost=HEARTBEATS),
    # A server joins and is promoted.
    "add": Scope({"add": 1, "wait": 0, "tick": 0}, {"add": 1, "wait": 1, "tick": 0}, _join, joining="d"),
    # Logs are compacted while c lags.
    "snapshot": Scope(
        {"compact": 1, "propose": 0, "tick": 1}, {"compact": 1, "propose": 1, "tick": 1}, _one_behind, HEARTBEATS
    ),
    # A disk loses an acknowledged entry.
    "forget": Scope({"forget": 1, "tick": 1}, {"forget": 1, "tick": 2}, _one_behind, HEARTBEATS),
    # Lease reads with a leader whose clock is slow.
    "clocks": Scope(
        {"wait": 3, "tick": 1, "leader_gone": 1},
        {"wait": 4, "tick": 1, "leader_gone": 2, "restart": 1},
        symmetric="bc",
        clocks={"a": 0.82},  # leases allow for 0.8
    ),
    "five": Scope(
        {"tick": 1, "propose": 0}, {"tick": 1, "propose": 1}, lost=HEARTBEATS, symmetric="bcde", voters="abcde"
    ),
    # A standby replaces a voter during a lease.
    "replace": Scope(
        {"replace": 1, "wait": 0, "tick": 1}, {"replace": 1, "wait": 3, "tick": 1}, _add_standby, joining="d"
    ),
    # A server loses its state, but not its log.
    "state": Scope(
        {"lose_state": 1, "restore_state": 1, "tick": 1},
        {"lose_state": 1, "restore_state": 1, "tick": 2, "propose": 1},
        _one_behind,
        HEARTBEATS,
    ),
    # Transfer to a server of higher priority.
    "priorities": Scope(
        {"wait": 1, "tick": 0, "transfer": 1}, {"wait": 3, "tick": 1, "transfer": 1}, priorities={"b": 1}
    ),
    # Followers ignore their leader during its lease.
    "bad_link": Scope(
        {"wait": 2, "tick": 1, "replace_leader": 1},
        {"wait": 3, "tick": 2, "replace_leader": 2},
        symmetric="bc",
    ),
    # A leader backs off, and refuses a candidate with a shorter log.
    "backoff": Scope(
        {"back_off": 1, "wait": 0, "tick": 2},
        {"back_off": 1, "wait": 2, "tick": 3},
        _behind_and_due,
        HEARTBEATS,
    ),
    # Concurrent reads.
    "several": Scope({"tick": 0, "propose": 0, "read": 2}, {"tick": 1, "propose": 1, "read": 2}, _unannounced_commit),
}
