"""Moves of a prefix between clusters by `coordctl group`, on the real state, interrupted at every point."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from coordd.errors import ConflictError, MovedError, RequestError, TimedOutError
from coordd.messages import command as c
from coordd.messages.client import Body, Info, Read, ReadResult, ServerInfo, Servers, ServersRequest, Write, Written
from coordd.messages.codec import unwrap_forwarded
from coordd.messages.command import command_decoder
from coordd.messages.datacenter import Elsewhere, RenewDatacenter, ServerElsewhere
from coordd.messages.groups import AddGroup, BelongTo, EndMove
from coordd.messages.mirror import CopyKeys, FollowKeys, ListCopies, MirrorInfo, Mirrors
from coordd.messages.two_phase import ResolveIntent
from coordd.types import ServerId
from coordd_cli.commands.groups import moves
from coordd_cli.commands.groups.moves import Clusters, wait
from tests.unit.state.datacenters.test_mirror import info, pairs, part
from tests.unit.state.test_groups import cluster, member

P, SECRET = "m/", "a secret of the group"
GROUPS = ("metrics", "logs")
KEYS = {f"{P}{number}": (b"%d" % number, 0) for number in range(3)}


class Interrupted(BaseException):
    """Somebody has pressed Ctrl-C."""


class Place:
    """The first cluster and two groups, whose copiers do a step after each request."""

    def __init__(self) -> None:
        self.worlds = {name: cluster(name, member(1), member(2)) for name in ("main", *GROUPS)}
        main = self.worlds["main"]
        there = (ServerElsewhere("10.0.0.1:1", "1" * 40),)
        for name in GROUPS:
            main.done(AddGroup(name, "main", SECRET))
            main.done(RenewDatacenter(name, f"id-of-{name}", there))
            self.worlds[name].done(BelongTo("main", "id-of-main", there, name, SECRET))
        for key, (value, _) in KEYS.items():
            main.done(c.KvPut(key, value))
        self.left = 10**9
        """After so many requests somebody interrupts the command."""
        self.asked = 0
        self.copies = True

    def clusters(self) -> Clusters:
        link = SimpleNamespace(client=self, request=lambda body, kind: self._answer("main", body))
        settings = SimpleNamespace(timeout_s=10.0)
        notes = SimpleNamespace(note=lambda text: None)
        return Clusters(cast(Any, SimpleNamespace(link=link, settings=settings, render=notes)))

    def ask(self, ask: Any) -> Any:
        body, name = ask.body, "main"
        if isinstance(body, Elsewhere):
            name, body = body.datacenter, unwrap_forwarded(body)
        answer = ask.result(self._answer(name, body))
        self.asked += 1
        if self.copies:
            for one in self.worlds:
                self._copy(one)
        if self.asked >= self.left:
            raise Interrupted
        return answer

    def _answer(self, name: str, body: Body) -> Any:
        world = self.worlds[name]
        match body:
            case ServersRequest():
                return Servers("id", name, (ServerInfo(ServerId("s1"), "", "", "1" * 40, voter=True, leader=True),))
            case Read():
                return ReadResult(1, world.value(body.query))
            case Write():
                return Written(world.run(command_decoder.decode(bytes(body.command))))
        raise AssertionError(body)

    def _copy(self, name: str) -> None:
        """Do what the copier of a cluster does next."""
        here = self.worlds[name]
        found = here.value(ListCopies())
        assert isinstance(found, Mirrors)
        for one in found.copies:
            there = self.worlds[one.datacenter]
            if one.tells is not None:
                told = there.run(one.tells)
                if isinstance(told, c.Done) and told.version == 2:
                    here.run(EndMove(one.prefix))
            else:
                try:
                    here.run(CopyKeys(one.prefix, one.datacenter, part(here, there, one.prefix)))
                except RequestError as error:
                    here.run(CopyKeys(one.prefix, one.datacenter, trouble=error.text))

    def require(self, home: str) -> None:
        """Check that one cluster alone answers for the keys, and that nothing is under way."""
        assert pairs(self.worlds[home], P) == KEYS
        for name, world in self.worlds.items():
            assert world.value(ListCopies()) == Mirrors(())
            if name != home:
                with pytest.raises(MovedError):
                    pairs(world, P)


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "_PAUSE_SECONDS", 0.0)


def test_move_waits_for_an_intent(monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place()
    place.clusters().move(P, "metrics")
    group = place.worlds["metrics"]
    group.run(c.PrepareTransaction("t", (c.Step(change=c.KvDelete(f"{P}0")),)))
    assert group.machine.two_phase.has_intents
    monkeypatch.setattr("time.sleep", lambda seconds: group.run(ResolveIntent("t")))
    place.clusters().move(P, "main")
    place.require("main")


WAYS: dict[str, Callable[[Clusters], None]] = {
    "metrics": lambda clusters: clusters.move(P, "metrics"),
    "logs": lambda clusters: clusters.move(P, "logs"),
    "main": lambda clusters: clusters.move(P, "main"),
}


@pytest.mark.parametrize(
    ("start", "second"), [("main", "metrics"), ("main", "logs"), ("main", "main"), ("metrics", "main")]
)
def test_after_an_interruption_at_any_point_any_move_succeeds(start: str, second: str) -> None:
    """The keys are on their way from `start` to the group logs when somebody interrupts that."""
    left = 1
    while True:
        place = Place()
        WAYS[start](place.clusters())
        place.left = place.asked + left
        try:
            WAYS["logs"](place.clusters())
        except Interrupted:
            place.left = 10**9
        else:
            break
        WAYS[second](place.clusters())
        place.require(second)
        left += 1
    place.require("logs")
    assert left > 5


def test_keys_of_a_session_stay_and_can_move_later() -> None:
    place = Place()
    main = place.worlds["main"]
    main.session("s1")
    main.done(c.KvPut(f"{P}0", b"0", acquire="s1"))
    with pytest.raises(ConflictError, match=r"m/ stays in main: 'm/0' belongs to a session"):
        WAYS["metrics"](place.clusters())
    main.done(c.KvPut(f"{P}0", b"0", release="s1"))
    WAYS["metrics"](place.clusters())
    place.require("metrics")


def test_group_is_not_addressed_as_the_root_cluster() -> None:
    place = Place()
    place.worlds["main"] = place.worlds["metrics"]
    with pytest.raises(ConflictError, match="is a group of main"):
        place.clusters()


def test_servers_that_know_no_groups_are_named() -> None:
    """They don't answer the question for groups."""

    def ask(ask: Any) -> Any:
        raise TimedOutError("no answer")

    own = Servers("id", "main", (ServerInfo(ServerId("s1#1"), "", "", "k", voter=True, leader=True),))
    answers = {"k": Info({"feature_level_supported": 7})}
    link = SimpleNamespace(
        client=SimpleNamespace(ask=ask), request=lambda body, kind: own, ask_servers=lambda servers: answers
    )
    call = cast(Any, SimpleNamespace(link=link, settings=SimpleNamespace(timeout_s=1.0)))
    with pytest.raises(ConflictError, match="s1: this version has no groups"):
        Clusters(call)
    answers["k"] = Info({"feature_level_supported": 8})
    with pytest.raises(TimedOutError):
        Clusters(call)
    assert moves.groups_beside(call, own.servers, {"k": Info({"feature_level": 7})}) == []


def test_a_wait_says_what_it_waits_for_and_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place()
    place.copies = False
    monkeypatch.setattr(moves, "STALL_TIMEOUT_SECONDS", 0.05)
    with pytest.raises(TimedOutError, match="metrics copies m/ from main"):
        WAYS["metrics"](place.clusters())


def test_keys_that_are_written_faster_than_mirrored_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place()
    late = replace(copy_of(place), whole=True, heard_at=2, current_at=1)
    monkeypatch.setattr(moves, "STALL_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(moves.Side, "copy", lambda self, prefix: late if self.name == "metrics" else None)
    with pytest.raises(TimedOutError, match="has not caught up with the writes under m/"):
        WAYS["metrics"](place.clusters())


def copy_of(place: Place) -> MirrorInfo:
    """A copy that the group metrics has just begun."""
    place.worlds["metrics"].done(FollowKeys(P, "main"))
    return info(place.worlds["metrics"], P)


def test_wait_continues_while_there_is_progress() -> None:
    strings = ["a", "a", "b", "b", "c", ""]
    wait(cast(Any, None), lambda: strings.pop(0), 10.0)
    assert not strings
