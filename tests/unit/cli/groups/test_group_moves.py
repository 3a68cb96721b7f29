"""`coordctl group move` on real state machines, interrupted at every point."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from coordd.errors import ConflictError, MovedError, RequestError, TimedOutError
from coordd.messages import command as c
from coordd.messages.client import Body, Read, ReadResult, ServerInfo, Servers, ServersRequest, Write, Written
from coordd.messages.codec import unwrap_forwarded
from coordd.messages.command import command_decoder
from coordd.messages.datacenter import Elsewhere, RenewDatacenter, ServerElsewhere
from coordd.messages.groups import AddGroup, BelongTo, EndMove, MoveKeys
from coordd.messages.keyspace import SetHistory
from coordd.messages.mirror import CopyKeys, FollowKeys, ListCopies, MirrorInfo, Mirrors
from coordd.messages.two_phase import ResolveIntent
from coordd.types import ServerId
from coordd_cli.groups import moves
from coordd_cli.groups.moves import Clusters, wait
from tests.unit.state.datacenters.mirroring import info, pairs, part
from tests.unit.state.raft_groups import cluster, member

P, SECRET = "m/", "a secret of the group"
GROUPS = ("metrics", "logs")
KEYS = {f"{P}{number}": (b"%d" % number, 0) for number in range(3)}


class Interrupted(BaseException):
    """Stands for Ctrl-C."""


class GroupedCluster:
    """A root cluster and two groups, whose mirrors make one step after each request."""

    def __init__(self) -> None:
        self.states = {name: cluster(name, member(1), member(2)) for name in ("main", *GROUPS)}
        main = self.states["main"]
        there = (ServerElsewhere("10.0.0.1:1", "1" * 40),)
        for name in GROUPS:
            main.done(AddGroup(name, "main", SECRET))
            main.done(RenewDatacenter(name, f"id-of-{name}", there))
            self.states[name].done(BelongTo("main", "id-of-main", there, name, SECRET))
        for key, (value, _) in KEYS.items():
            main.done(c.KvPut(key, value))
        self.interrupt_at = 10**9
        """The number of the request after which the command is interrupted."""
        self.requests = 0
        self.copies = True

    def clusters(self) -> Clusters:
        link = SimpleNamespace(client=self, request=lambda body, kind: self._answer("main", body))
        settings = SimpleNamespace(timeout_s=10.0, datacenter="")
        notes = SimpleNamespace(note=lambda text: None)
        return Clusters(cast(Any, SimpleNamespace(link=link, settings=settings, render=notes)))

    def ask(self, ask: Any) -> Any:
        body, name = ask.body, "main"
        if isinstance(body, Elsewhere):
            name, body = body.datacenter, unwrap_forwarded(body)
        answer = ask.result(self._answer(name, body))
        self.requests += 1
        if self.copies:
            for state_name in self.states:
                self._copy(state_name)
        if self.requests >= self.interrupt_at:
            raise Interrupted
        return answer

    def _answer(self, name: str, body: Body) -> Any:
        state = self.states[name]
        match body:
            case ServersRequest():
                return Servers("id", name, (ServerInfo(ServerId("s1"), "", "", "1" * 40, voter=True, leader=True),))
            case Read():
                return ReadResult(1, state.value(body.query))
            case Write():
                return Written(state.run(command_decoder.decode(bytes(body.command))))
        raise AssertionError(body)

    def _copy(self, name: str) -> None:
        """Make one step of a cluster's mirrors."""
        here = self.states[name]
        mirrors = here.value(ListCopies())
        assert isinstance(mirrors, Mirrors)
        for mirror in mirrors.copies:
            there = self.states[mirror.datacenter]
            if mirror.tells is not None:
                result = there.run(mirror.tells)
                if isinstance(result, c.Done) and result.version == 2:
                    here.run(EndMove(mirror.prefix))
            else:
                try:
                    here.run(CopyKeys(mirror.prefix, mirror.datacenter, part(here, there, mirror.prefix)))
                except RequestError as error:
                    here.run(CopyKeys(mirror.prefix, mirror.datacenter, trouble=error.text))

    def require(self, owner: str) -> None:
        """Assert that only `owner` serves the keys, and that no move is in progress."""
        assert pairs(self.states[owner], P) == KEYS
        for name, state in self.states.items():
            assert state.value(ListCopies()) == Mirrors(())
            if name != owner:
                with pytest.raises(MovedError):
                    pairs(state, P)


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "_PAUSE_S", 0.0)


def test_move_waits_for_an_intent(monkeypatch: pytest.MonkeyPatch) -> None:
    grouped = GroupedCluster()
    grouped.clusters().move(P, "metrics")
    group = grouped.states["metrics"]
    group.run(c.PrepareTransaction("t", (c.Step(change=c.KvDelete(f"{P}0")),)))
    assert group.machine.two_phase.has_intents
    monkeypatch.setattr("time.sleep", lambda seconds: group.run(ResolveIntent("t")))
    grouped.clusters().move(P, "main")
    grouped.require("main")


MOVES: dict[str, Callable[[Clusters], None]] = {
    "metrics": lambda clusters: clusters.move(P, "metrics"),
    "logs": lambda clusters: clusters.move(P, "logs"),
    "main": lambda clusters: clusters.move(P, "main"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "second"), [("main", "metrics"), ("main", "logs"), ("main", "main"), ("metrics", "main")]
)
def test_any_move_succeeds_after_an_interruption_at_any_point(start: str, second: str) -> None:
    """A move from `start` to the group `logs` is interrupted, and a move to `second` follows."""
    interrupt_at = 1
    while True:
        grouped = GroupedCluster()
        MOVES[start](grouped.clusters())
        grouped.interrupt_at = grouped.requests + interrupt_at
        try:
            MOVES["logs"](grouped.clusters())
        except Interrupted:
            grouped.interrupt_at = 10**9
        else:
            break
        MOVES[second](grouped.clusters())
        grouped.require(second)
        interrupt_at += 1
    grouped.require("logs")
    assert interrupt_at > 5


def test_keys_of_a_session_stay_and_can_move_later() -> None:
    grouped = GroupedCluster()
    main = grouped.states["main"]
    main.session("s1")
    main.done(c.KvPut(f"{P}0", b"0", acquire="s1"))
    with pytest.raises(ConflictError, match=r"m/ stays in main: key 'm/0' belongs to a session"):
        MOVES["metrics"](grouped.clusters())
    main.done(c.KvPut(f"{P}0", b"0", release="s1"))
    MOVES["metrics"](grouped.clusters())
    grouped.require("metrics")


def test_move_resumes_if_the_mirror_was_removed_during_the_cutover(monkeypatch: pytest.MonkeyPatch) -> None:
    grouped = GroupedCluster()
    MOVES["metrics"](grouped.clusters())
    grouped.states["metrics"].done(SetHistory())
    grouped.states["metrics"].done(MoveKeys(P, "main"))
    monkeypatch.setattr(moves, "wait", lambda call, missing, *_: any(not missing() for _ in range(100)))
    MOVES["main"](grouped.clusters())
    grouped.require("main")


def test_group_is_not_addressed_as_the_root_cluster() -> None:
    grouped = GroupedCluster()
    grouped.states["main"] = grouped.states["metrics"]
    with pytest.raises(ConflictError, match="is a group of main"):
        grouped.clusters()


def test_stalled_move_times_out_and_names_its_step(monkeypatch: pytest.MonkeyPatch) -> None:
    grouped = GroupedCluster()
    grouped.copies = False
    monkeypatch.setattr(moves, "STALL_TIMEOUT_S", 0.05)
    with pytest.raises(TimedOutError, match="metrics copies m/ from main"):
        MOVES["metrics"](grouped.clusters())


def test_move_times_out_if_the_mirror_never_catches_up(monkeypatch: pytest.MonkeyPatch) -> None:
    grouped = GroupedCluster()
    late = replace(copy_of(grouped), whole=True, heard_at=2, current_at=1)
    monkeypatch.setattr(moves, "STALL_TIMEOUT_S", 0.05)
    monkeypatch.setattr(moves.Side, "copy", lambda self, prefix: late if self.name == "metrics" else None)
    with pytest.raises(TimedOutError, match="has not caught up with the writes under m/"):
        MOVES["metrics"](grouped.clusters())


def copy_of(grouped: GroupedCluster) -> MirrorInfo:
    """Start a mirror in the group `metrics`, and return its status."""
    grouped.states["metrics"].done(FollowKeys(P, "main"))
    return info(grouped.states["metrics"], P)


def test_wait_continues_while_there_is_progress() -> None:
    strings = ["a", "a", "b", "b", "c", ""]
    wait(cast(Any, None), lambda: strings.pop(0), 10.0)
    assert not strings
