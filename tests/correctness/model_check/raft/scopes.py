"""What may happen in a search, and how often.

A scope names a few kinds of events and gives each a budget. The messages between the servers cost
nothing: they may arrive late, repeatedly, in any order or never.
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
from tests.unit.raft.cluster import RaftCluster, member, sid

__all__ = ["ACTIONS", "SCOPES", "WAIT", "Action", "Scope"]

Action = tuple[object, ...]
"""The name of a method of `RaftCluster`, and its arguments behind the server's name."""

WAIT = 0.1
"""Seconds that pass in one `wait`."""


def _remove(names: str) -> Action:
    return ("step", events.ChangeRequested(events.RemoveServers(tuple(map(sid, names))), force=True))


ACTIONS: dict[str, list[Action]] = {
    "add": [("step", events.ChangeRequested(events.AddServer(member("d", promote=True)), force=True))],
    "compact": [("compact", 2)],
    "forget": [("forget", 1)],
    "lose_state": [("step", events.StateLost())],
    "leader_gone": [("step", events.Ticked(leader_gone=True))],
    "persist": [("persist", 1)],
    "propose": [("propose", "x")],
    "read": [("read", 1), ("read", 2), ("read", 3)],
    "remove": [_remove("c"), _remove("a"), _remove("bc")],
    "replace": [("step", events.ChangeRequested(events.ReplaceVoter(sid("c"), sid("d")), force=True))],
    "restart": [("restart",)],
    "restore_state": [("restore_state", index) for index in (1, 2, 3)],
    "tick": [("tick",)],
    "transfer": [("step", events.TransferRequested(sid("b")))],
    "wait": [("advance", WAIT)],
}
"""The events of each kind. `tick`: a timer rings, of an election or of a leader's heartbeat."""


def _elect(cluster: RaftCluster) -> None:
    cluster.elect("a")


def _join(cluster: RaftCluster) -> None:
    cluster.elect("a")
    cluster.add("d", empty=True)


def _stand_by(cluster: RaftCluster) -> None:
    """Server d may take the place of a voter. The leader has a lease, but b has missed its heartbeats, so
    its election timer rings."""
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


def _half_known(cluster: RaftCluster) -> None:
    """Server b has the last entry, c has not, and only a knows that it is committed."""
    cluster.elect("a")
    cluster.isolate("c")
    cluster.propose("a", "x")
    cluster.persist("a")
    cluster.deliver(AppendEntries)
    cluster.persist("b")
    cluster.deliver(AppendResponse)
    cluster.drop()
    cluster.heal()


def _rival_entries(cluster: RaftCluster) -> None:
    """The last entries of a and b are of different terms, and c has neither (figure 8 of the Raft paper)."""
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
    """Server c lacks a committed entry."""
    cluster.elect("a")
    cluster.isolate("c")
    cluster.propose("a", "x")
    cluster.settle()
    cluster.heal()


HEARTBEATS: tuple[type[RaftMessage], ...] = (Heartbeat, HeartbeatResponse)


class Scope(NamedTuple):
    short: Mapping[str, int]
    """The budgets in the ordinary tests: how often each kind of event may happen.

    With a budget for `wait`, timers ring when they are due. Without one they may ring at any time.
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
    alike: str = ""
    """Servers that begin alike. A state in which two of them have changed places is not looked at again."""
    voters: str = "abc"
    joining: str = ""
    """A server that is no member yet, or no voter. `begin` adds it."""
    clocks: Mapping[str, float] = {}
    """How many seconds pass on a server's clock in one second, if not one."""
    priorities: Mapping[str, int] = {}
    append_entries: int = 1024
    """The most entries in one append."""

    @property
    def servers(self) -> str:
        return self.voters + self.joining


SCOPES = {
    "votes": Scope(
        {"tick": 1, "restart": 1},
        {"tick": 2, "restart": 1},
        begin=lambda _: None,
        lost=(*HEARTBEATS, AppendEntries),
        late_writes=True,
        late_pre_votes=True,
        alike="abc",
    ),
    "log": Scope({"tick": 1, "propose": 1}, {"tick": 2, "propose": 1}, lost=HEARTBEATS, alike="bc"),
    "disk": Scope(
        {"tick": 1, "propose": 0, "restart": 0},
        {"tick": 1, "propose": 1, "restart": 1},
        lost=HEARTBEATS,
        late_writes=True,
        alike="bc",
    ),
    "pieces": Scope({"tick": 1}, {"tick": 2}, _rival_entries, HEARTBEATS, append_entries=1),
    "reads": Scope({"tick": 1, "propose": 0, "read": 1}, {"tick": 1, "propose": 1, "read": 1}, alike="bc"),
    "lease": Scope(
        {"wait": 2, "tick": 1, "leader_gone": 0, "restart": 1},
        {"wait": 3, "tick": 1, "leader_gone": 1, "restart": 1},
        alike="bc",
    ),
    "transfer": Scope({"wait": 1, "transfer": 1, "propose": 0}, {"wait": 3, "transfer": 1, "propose": 0}),
    "remove": Scope({"remove": 1, "tick": 0}, {"remove": 1, "tick": 1}, lost=HEARTBEATS),
    "add": Scope({"add": 1, "wait": 0, "tick": 0}, {"add": 1, "wait": 1, "tick": 0}, _join, joining="d"),
    "snapshot": Scope(
        {"compact": 1, "propose": 0, "tick": 1}, {"compact": 1, "propose": 1, "tick": 1}, _one_behind, HEARTBEATS
    ),
    "forget": Scope({"forget": 1, "tick": 1}, {"forget": 1, "tick": 2}, _one_behind, HEARTBEATS),
    "clocks": Scope(
        {"wait": 3, "tick": 1, "leader_gone": 1},
        {"wait": 4, "tick": 1, "leader_gone": 2, "restart": 1},
        alike="bc",
        clocks={"a": 0.82},  # leases allow for 0.8
    ),
    "five": Scope({"tick": 1, "propose": 0}, {"tick": 1, "propose": 1}, lost=HEARTBEATS, alike="bcde", voters="abcde"),
    "replace": Scope(
        {"replace": 1, "wait": 0, "tick": 1}, {"replace": 1, "wait": 3, "tick": 1}, _stand_by, joining="d"
    ),
    "state": Scope(
        {"lose_state": 1, "restore_state": 1, "tick": 1},
        {"lose_state": 1, "restore_state": 1, "tick": 2, "propose": 1},
        _one_behind,
        HEARTBEATS,
    ),
    "priorities": Scope(
        {"wait": 1, "tick": 0, "transfer": 1}, {"wait": 3, "tick": 1, "transfer": 1}, priorities={"b": 1}
    ),
    "several": Scope({"tick": 0, "propose": 0, "read": 2}, {"tick": 1, "propose": 1, "read": 2}, _half_known),
}
"""votes: elections alone. log: entries, commits and new leaders. disk: the same with late writes.
pieces: entries of earlier terms, sent one by one. reads: a read index, asked of any server. several: reads
at the same time. lease: reads under a lease while time passes. clocks: the same with a leader whose clock
is slow. transfer: leadership is handed over. priorities: to a preferred b. remove: one or two servers
leave. add: a server joins and is promoted. replace: a standby takes the place of a voter under a lease.
snapshot: logs are cut while c lags behind. forget: a disk loses an entry that it had acknowledged. state: a
server loses its state, but not its log. five: five voters."""
