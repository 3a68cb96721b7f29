"""A client whose keys move between clusters: the core alone, with clusters that are small models."""

import asyncio
import contextlib
import queue
import random
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
import uvloop

from coordd.client import Client, groups, request_types
from coordd.client.aio import AsyncClient
from coordd.client.calls import Call
from coordd.client.core import ClientCore
from coordd.client.groups import CoreWithGroups
from coordd.client.pages import Pages
from coordd.client.routing import INDEXES, NO_SNAPSHOT, KeyRouter
from coordd.client.subscriptions import Subscription
from coordd.errors import (
    ConflictError,
    CoorddError,
    DeniedError,
    InvalidError,
    MovedError,
    NoLeaderError,
    OutcomeUnknownError,
    RequestError,
    TransportError,
)
from coordd.messages.client import (
    Body,
    Consistency,
    Credit,
    Error,
    Keepalive,
    Ok,
    Read,
    ReadResult,
    Reply,
    ReplyBody,
    Request,
    Servers,
    ServersRequest,
    Subscribe,
    Unsubscribe,
    View,
    Write,
    Written,
)
from coordd.messages.codec import decode_body, decode_request, encode_reply, wrap_for_forwarding
from coordd.messages.command import (
    Done,
    Expect,
    Failure,
    KvPut,
    RegisterClient,
    Step,
    Transaction,
    command_decoder,
    encode,
)
from coordd.messages.datacenter import Elsewhere, ServerElsewhere
from coordd.messages.groups import GroupInfo, Groups, ListGroups, PrefixOwner
from coordd.messages.query import Keys, KvGet, KvList, KvPair, KvPairs, ListNodes
from coordd.messages.shard_map import ShardMap
from coordd.state.views import folded_keys
from tests.unit.client.fake_server import fake_server, listing

MOVED = "these keys live elsewhere"
A, B = "metrics/a", "app/b"


def put(key: str, value: bytes = b"v") -> Write:
    return Write(msgspec.Raw(encode(KvPut(key, value))))


class Cluster:
    """What a cluster does with keys, writes that come twice, and keys that live elsewhere."""

    def __init__(self, name: str, index: int) -> None:
        self.name = name
        self.index = index
        self.homes: list[tuple[str, str]] = []
        self.groups: tuple[GroupInfo, ...] = ()
        self.keys: dict[str, KvPair] = {}
        self.applied: list[KvPut] = []
        self.results: dict[int, dict[int, Done | Failure]] = {}
        self.seen: list[Request] = []
        self.target = "", ""

    def answer(self, request: Request) -> ReplyBody:
        body = request.body
        match body:
            case ServersRequest():
                return Servers(self.name, self.name, ())
            case Keepalive(client=client, leaving=True):
                del self.results[client]
                return Ok()
            case Keepalive() | Credit() | Unsubscribe():
                return Ok()
        self.seen.append(request)
        match body:
            case Read(query=ListGroups()):
                return ReadResult(self.index, Groups(self.groups, tuple(PrefixOwner(*one) for one in self.homes)))
            case Write():
                return Written(self._write(body))
            case Read(query=query) | Subscribe(query=query):
                try:
                    if ShardMap(self.homes).of(query):
                        return Error("moved", MOVED)
                except ConflictError as error:
                    paged = isinstance(query, KvList) and query.after is not None
                    return Error("moved" if paged else "conflict", error.text)
                if isinstance(query, KvList):
                    return ReadResult(self.index, self._list(query))
                found = KvPairs((self.keys[query.key],) if isinstance(query, KvGet) and query.key in self.keys else ())
                if isinstance(body, Subscribe):
                    return View(body.subscription, self.index, 0, found, changed=self.index)
                return ReadResult(self.index, found)
        raise AssertionError(body)

    def _list(self, query: KvList) -> Keys | KvPairs:
        """Two keys at a time."""
        first, end = query.part or ("", "")
        keys = sorted(key for key in self.keys if key.startswith(query.prefix) and key >= first)
        keys = [key for key in keys if key > (query.after or "") and (not end or key < end)]
        shown, following = keys[:2], keys[1] if len(keys) > 2 else ""
        if query.keys_only:
            return folded_keys(shown, query, following)
        return KvPairs(tuple(self.keys[key] for key in shown), following)

    def _write(self, body: Write) -> Done | Failure:
        command = command_decoder.decode(body.command)
        self.index += 1
        if isinstance(command, RegisterClient):
            self.results[self.index] = {}
            return Done(self.index)
        known = self.results[body.client] if body.client else {}
        if (result := known.get(body.number)) is None:
            result = self._run(command)
        if body.client:
            known[body.number] = result
        return result

    def _run(self, command: object) -> Done | Failure:
        if isinstance(command, Transaction):  # it spans clusters, and this one coordinates it
            self.applied.append(command)
            return Done(self.index)
        if ShardMap(self.homes).of(command):  # type: ignore[arg-type]
            return Failure(self.index, "moved", MOVED)
        assert isinstance(command, KvPut)
        self.applied.append(command)
        self.keys[command.key] = KvPair(command.key, command.value, 0, self.index, self.index, 0, 1)
        return Done(self.index)


class World:
    """One client, the cluster main with one server, and the group metrics. Time passes by `wait` alone."""

    def __init__(self, seed: int = 1, *, agent: bool = False) -> None:
        self.now = 1000.0
        self.main, self.group = Cluster("main", 500), Cluster("metrics", 100)
        self.group.homes = [("", "main")]
        self.clusters = {"main:1": self.main, "group:1": self.group}
        first = ClientCore({"main:1": "" if agent else "K"}, self.now, rng=random.Random(seed))
        self.core = CoreWithGroups(first)
        self.done: dict[Call, ReplyBody | RequestError] = {}
        self.views: list[tuple[Subscription, View | RequestError]] = []
        self.fault: Callable[[], str] = lambda: ""
        """What goes wrong with the next request: `request` or `reply` is lost with the connection, or there is `silence`."""

    def begin(self) -> None:
        """main has a group, of which this client knows nothing yet."""
        self.main.groups = (GroupInfo("metrics", 1, "c2", (ServerElsewhere("group:1", "K"),), "", 7),)

    def leave(self) -> None:
        self.begin()
        self.main.homes = [("metrics/", "metrics")]

    def arrive(self) -> None:
        self.group.keys |= self.main.keys
        self.group.homes = [("", "main"), ("metrics/", "")]

    def move(self) -> None:
        self.leave()
        self.arrive()

    @property
    def cores(self) -> list[ClientCore]:
        return [self.core.first, *self.core.group_cores]

    def submit(self, body: Body, timeout: float = 10.0, numbered: bool = True) -> Call:
        call = self.core.first.new_call(body, self.now, timeout=timeout, numbered=numbered and isinstance(body, Write))
        self.core.start(call, self.now)
        self.turn()
        return call

    def ask(self, body: Body, numbered: bool = True) -> ReplyBody | RequestError:
        call = self.submit(body, numbered=numbered)
        self.wait(0.3)
        return self.done[call]

    def turn(self) -> None:
        """Exchange frames until nobody has anything to say."""
        busy = True
        while busy:
            busy = False
            for core in self.cores:
                core.tick(self.now)
                for server in core.targets:
                    if server in self.clusters and server not in core.servers.up:
                        core.connected(server, self.now)
                for send in core.take_sends(self.now):
                    busy = True
                    self._carry(core, send.server, decode_request(send.frame))
            self.core.tick(self.now)
            busy = busy or any(core.has_unsent for core in self.cores)
        self.done.update(self.core.take_completed())
        self.views += self.core.take_views()

    def _carry(self, core: ClientCore, server: str, request: Request) -> None:
        fault = self.fault()
        if server not in core.servers.up:
            return
        if fault != "request":
            reply = self.clusters[server].answer(request)
            if fault == "silence":
                return
            if not fault:
                core.received(server, encode_reply(Reply(request.id, reply)), self.now)
                return
        core.lost(server, self.now)

    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        while (due := self._deadline()) is not None and due <= end:
            self.now = max(self.now, due)
            self.turn()
        self.now = end
        self.turn()

    def _deadline(self) -> float | None:
        found = [one.next_deadline for one in (self.core, *self.cores)]
        return min((one for one in found if one is not None), default=None)


def value(result: ReplyBody | RequestError) -> bytes:
    assert isinstance(result, ReadResult)
    assert isinstance(result.value, KvPairs)
    return result.value.pairs[0].value


def test_client_without_groups_does_not_request_the_shard_map() -> None:
    world = World()
    assert world.ask(put(A)) == Written(Done(502))
    world.wait(100)
    assert not [one for one in world.main.seen if isinstance(one.body, Read)]
    assert not world.core.group_cores


def test_keys_are_followed_and_then_asked_for_where_they_live() -> None:
    world = World()
    assert world.ask(put(A, b"1")) == Written(Done(502))
    world.move()
    assert value(world.ask(Read(KvGet(A)))) == b"1"
    assert isinstance(world.ask(put(A, b"2")), Written)
    assert isinstance(world.ask(put(B, b"3")), Written)
    assert value(world.ask(Read(KvGet(A)))) == b"2"
    assert value(world.ask(Read(KvGet(B)))) == b"3"
    assert [one.key for one in world.main.applied] == [A, B]
    assert [one.value for one in world.group.applied] == [b"2"]
    refused = [one for one in world.main.seen if isinstance(one.body, Read) and one.body.query == KvGet(A)]
    assert len(refused) == 1, "later requests go there at once"


def test_while_keys_are_on_their_way_a_write_waits() -> None:
    world = World()
    world.leave()
    call = world.submit(put(A))
    world.wait(5)
    assert call not in world.done
    asked = len(world.group.seen)
    assert 10 < asked < 100, "with the pauses of a refused request"
    world.arrive()
    world.wait(0.3)
    assert isinstance(world.done[call], Written)
    assert len(world.group.applied) == 1


def test_keys_that_do_not_arrive_in_time_give_a_no_leader_error() -> None:
    world = World()
    world.leave()
    call = world.submit(put(A), timeout=3)
    world.wait(3)
    assert isinstance(world.done[call], NoLeaderError)
    world.arrive()
    world.wait(10)
    assert not world.group.applied, "no effect after the end"


def test_a_call_that_was_cancelled_on_its_way_ends() -> None:
    world = World()
    world.leave()
    call = world.submit(put(A))
    assert world.core.cancel(call)
    assert not world.core.cancel(call)
    world.arrive()
    world.wait(1)
    assert not world.group.applied
    assert call not in world.done


def test_a_call_that_was_cancelled_in_a_group_ends_once() -> None:
    world = World()
    world.move()
    world.ask(put(A))
    world.fault = lambda: "silence"
    call = world.submit(Read(KvGet(A)))
    assert [world.core.cancel(call), world.core.cancel(call)] == [True, False]
    assert not world.core.abandon()


def test_a_new_token_counts_in_groups_too() -> None:
    world = World()
    world.move()
    world.ask(Read(KvGet(A)))
    world.core.first.token = "new"
    world.ask(put(A))
    assert [one.token for one in world.group.seen if isinstance(one.body, Write)] == ["new", "new"], (
        "registration and write"
    )


def test_an_older_list_of_groups_changes_nothing() -> None:
    """An operator, or a program of this agent, may have asked a server that lags."""
    world = World()
    world.move()
    world.ask(Read(KvGet(A)))
    known, world.main.groups, world.main.index = world.main.groups, (), 400
    world.ask(Read(ListGroups(), "stale"))
    world.main.groups = known
    asked = len(world.main.seen)
    world.ask(Read(KvGet(A)))
    assert len(world.main.seen) == asked


def test_only_transactions_may_span_clusters() -> None:
    world = World()
    world.move()
    steps = tuple(Step(Expect("key", key), change=KvPut(key, b"")) for key in (A, B))
    both = Write(msgspec.Raw(encode(Transaction(steps))))
    world.ask(Read(KvGet(A)))
    assert isinstance(world.ask(both), Written)
    assert world.main.applied == [Transaction(steps)]
    assert isinstance(world.ask(Read(KvList(""))), ConflictError)


def test_root_cluster_index_is_not_used_in_a_group() -> None:
    """The group may have reached that index before, with a change that the caller has not seen."""
    world = World()
    world.move()
    world.group.index = 9_000
    found = world.ask(Read(KvGet(A)))
    assert isinstance(found, ReadResult)
    assert found.index == INDEXES + 9_000
    for index, understood in ((500, 0), (found.index, 9_000)):
        world.ask(Read(KvGet(A), index=index, wait_ms=5))
        asked = world.group.seen[-1].body
        assert isinstance(asked, Read)
        assert (asked.index, asked.wait_ms) == (understood, 5 if understood else 0)


def test_write_sequenced_by_another_client_is_left_to_that_client() -> None:
    world = World()
    world.main.results[7] = {}
    world.move()
    body = put(A)
    call = world.submit(Write(body.command, 7, 1, 1), numbered=False)
    assert world.done[call] == Written(Failure(501, "moved", MOVED))
    assert not world.group.applied
    world.wait(1)
    world.group.results[8] = {}
    assert isinstance(world.ask(wrap_for_forwarding("metrics", Write(body.command, 8, 1, 1)), numbered=False), Written)
    assert len(world.group.applied) == 1, "which then asks for the group by name"
    assert isinstance(world.group.seen[-1].body, Write), "it is asked directly"


def test_program_behind_an_agent_reroutes_only_writes() -> None:
    world = World(agent=True)
    world.move()

    class Agent(Cluster):
        def answer(self, request: Request) -> ReplyBody:
            body = request.body
            if isinstance(body, Elsewhere):
                self.seen.append(request)
                inner = Request(request.version, request.id, request.token, request.budget_ms, _inner(body))
                return world.group.answer(inner)
            if isinstance(body, Read) and body.query == KvGet(A):
                return world.group.answer(request)
            return super().answer(request)

    agent = Agent("main", 500)
    agent.groups, agent.homes = world.main.groups, world.main.homes
    world.clusters = {"main:1": agent}
    for number in b"1", b"2":
        assert isinstance(world.ask(put(A, number)), Written)
        assert value(world.ask(Read(KvGet(A)))) == number
    assert [one.value for one in world.group.applied] == [b"1", b"2"]
    assert {one.body.datacenter for one in agent.seen if isinstance(one.body, Elsewhere)} == {"metrics"}
    assert not any(isinstance(_inner(one.body), Read) for one in agent.seen if isinstance(one.body, Elsewhere))


def _inner(body: Elsewhere) -> Body:
    return decode_body(body.body)


# --- lists --------------------------------------------------------------------------------------------------------------


def listed(world: World, query: KvList) -> ReadResult:
    pages = Pages(query)
    while not pages.complete:
        found = world.ask(Read(pages.query))
        if isinstance(found, RequestError):
            pages.refused(found)
        else:
            assert isinstance(found, ReadResult)
            pages.add(found)
    return pages.result


@pytest.mark.parametrize("seed", range(30))
def test_a_list_of_keys_in_several_clusters_is_put_together(seed: int) -> None:
    chance = random.Random(seed)
    world = World(seed)
    world.begin()
    moved = chance.choice([["b/"], ["b/", "d/"], ["a/b/"], ["b/a", "b/b"], ["b/", "b0"], ["a", "b", "d"]])
    world.main.homes = [(prefix, "metrics") for prefix in moved]
    world.group.homes = [("", "main"), *((prefix, "") for prefix in moved)]
    names = {"".join(chance.choices("abd/0é", k=chance.randint(1, 4))) for _ in range(40)}
    for name in sorted(names):
        home = world.group if name.startswith(tuple(moved)) else world.main
        home.keys[name] = KvPair(name, b"", 0, 1, 1, 0, 1)
        world.main.keys.setdefault(name, KvPair(name, b"being deleted", 0, 1, 1, 0, 1))
    for prefix in ("", "a", "b", "b/", "a/", "c"):
        there = [name for name in sorted(names) if name.startswith(prefix)]
        pairs = listed(world, KvList(prefix)).value
        assert isinstance(pairs, KvPairs)
        assert [(one.key, one.value) for one in pairs.pairs] == [(name, b"") for name in there]
        for separator in ("", "/"):
            query = KvList(prefix, keys_only=True, separator=separator)
            assert listed(world, query).value == folded_keys(there, query)


@pytest.mark.parametrize("consistency", ["default", "consistent", "stale"])
def test_list_across_clusters_is_one_request_unless_stale(consistency: Consistency) -> None:
    router = KeyRouter()
    router.learn(Groups((GroupInfo("metrics", 1, "c2", (), "", 7),), (PrefixOwner("m/", "metrics"),)), 1)
    route = router.route(Read(KvList("", after=""), consistency))
    assert (route.body == Read(KvList(""), consistency)) == (consistency != "stale")
    too_large = InvalidError("too large")
    assert (route.seen(too_large) is too_large) == (consistency != "default")


def test_browsing_across_clusters_takes_no_snapshot() -> None:
    world = World()
    world.move()
    world.ask(put(A))
    page = world.ask(Read(KvList("", keys_only=True, after=NO_SNAPSHOT)))
    assert isinstance(page, ReadResult)
    assert isinstance(page.value, Keys)
    assert page.value.keys == (A,)
    assert not [request for request in world.main.seen if request.body == Read(KvList("", keys_only=True))]


def test_blocking_read_across_several_clusters_is_refused() -> None:
    world = World()
    world.move()
    for index in 0, 5:
        found = world.ask(Read(KvList("", after=""), index=index, wait_ms=5000))
        assert isinstance(found, ConflictError) == bool(index)
    subscription = world.core.subscribe(KvList(""), world.now)
    world.turn()
    assert isinstance(dict(world.views)[subscription], ConflictError)


# --- subscriptions ------------------------------------------------------------------------------------------------------


def test_subscription_follows_its_keys_to_a_group_and_back() -> None:
    world = World()
    subscription = world.core.subscribe(KvGet(A), world.now)
    world.turn()
    assert [view.index for _, view in world.views if isinstance(view, View)] == [500]
    world.move()
    world.core.first.received("main:1", encode_reply(Reply(subscription.request, Error("moved", MOVED))), world.now)
    world.wait(1)
    assert [view.index for _, view in world.views if isinstance(view, View)] == [500, INDEXES + 100]
    (group,) = world.core.group_cores
    other = world.core.subscribe(KvGet(B), world.now)
    for _ in range(4):
        world.core.taken(subscription, world.now)
    world.turn()
    assert other.number != subscription.number or other.server != subscription.server

    world.main.index, world.main.homes, world.group.homes = 600, [], [("", "main")]
    group.received("group:1", encode_reply(Reply(subscription.request, Error("moved", MOVED))), world.now)
    world.wait(1)
    assert [view.index for one, view in world.views if one is subscription and isinstance(view, View)][-1] == 600
    world.core.unsubscribe(subscription, world.now)
    assert not group.abandon_subscriptions()
    assert world.core.abandon_subscriptions() == [other]


def test_a_server_that_lags_does_not_show_keys_that_have_moved() -> None:
    """It still has what was there before they moved to the group, from which they have come back."""
    world = World()
    world.move()
    world.ask(Read(KvGet(A)))
    subscription = world.core.subscribe(KvGet(A), world.now)
    world.turn()
    world.main.index, world.main.homes, world.group.homes = 900, [], [("", "main")]
    (group,) = world.core.group_cores
    group.received("group:1", encode_reply(Reply(subscription.request, Error("moved", MOVED))), world.now)
    seen = len(world.views)
    answer = world.main.answer

    def lagging(request: Request) -> ReplyBody:
        if isinstance(request.body, Subscribe):
            return View(request.body.subscription, 450, 0, KvPairs(()))
        return answer(request)

    world.main.answer = lagging  # type: ignore[method-assign]
    world.wait(1)
    assert subscription.server == "main:1"
    assert len(world.views) == seen


def test_the_end_of_a_subscription_in_a_group_ends_no_other() -> None:
    """Each cluster counts its subscriptions by itself."""
    world = World()
    world.move()
    world.ask(Read(KvGet(A)))
    there, here = (world.core.subscribe(KvGet(key), world.now) for key in (A, B))
    world.turn()
    assert there.number == here.number
    (group,) = world.core.group_cores
    group.received("group:1", encode_reply(Reply(there.request, Error("denied", "no"))), world.now)
    world.turn()
    assert isinstance(world.views[-1][1], DeniedError)
    world.core.unsubscribe(there, world.now)
    assert world.core.abandon_subscriptions() == [here]


def test_non_key_subscription_goes_to_the_root_cluster() -> None:
    world = World()
    world.move()
    world.ask(Read(KvGet(A)))
    subscription = world.core.subscribe(ListNodes(), world.now)
    world.turn()
    assert subscription.server == "main:1"


# --- groups that end ----------------------------------------------------------------------------------------------------


def test_keys_of_a_group_that_has_ended_are_found_again() -> None:
    world = World()
    world.move()
    world.ask(put(A))
    subscription = world.core.subscribe(KvGet(A), world.now)
    world.turn()
    (group,) = world.core.group_cores
    world.main.homes, world.main.groups = [], ()
    world.main.keys |= world.group.keys
    del world.clusters["group:1"]
    group.lost("group:1", world.now)
    world.wait(5)
    assert value(world.ask(Read(KvGet(A)))) == b"v"
    assert subscription.server == "main:1"
    assert not world.core.group_cores


@pytest.mark.parametrize("asked_before", [True, False])
def test_group_removed_soon_after_an_operator_request_blocks_no_call(asked_before: bool) -> None:
    world = World()
    world.move()
    world.ask(Read(ListGroups()))
    if asked_before:
        world.ask(put(A))
    world.wait(5)
    world.main.homes, world.main.groups = [], ()
    world.main.keys |= {A: KvPair(A, b"v", 0, 1, 1, 0, 1)}
    del world.clusters["group:1"]
    for group in world.core.group_cores:
        group.lost("group:1", world.now)
    assert value(world.ask(Read(KvGet(A)))) == b"v"


def test_write_that_may_have_reached_a_removed_group_is_not_rerouted() -> None:
    world = World()
    world.move()
    world.ask(put(A, b"1"))
    (group,) = world.core.group_cores
    world.fault = lambda: "silence"
    call = world.submit(put(A, b"2"), timeout=5)
    world.fault = lambda: ""
    world.main.homes, world.main.groups = [], ()
    del world.clusters["group:1"]
    group.lost("group:1", world.now)
    world.wait(2)
    world.ask(Read(KvGet(A)))
    world.wait(5)
    assert isinstance(world.done[call], OutcomeUnknownError)
    assert not world.main.applied


# --- by chance ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(24))
def test_no_write_is_lost_or_done_twice(seed: int) -> None:
    """Keys move to and fro while connections are lost."""
    chance = random.Random(seed)
    world = World(seed)
    world.begin()
    world.fault = lambda: chance.choice(["request", "reply"]) if chance.random() < 0.1 else ""
    calls: dict[bytes, Call] = {}
    places: list[Callable[[], None]] = [
        world.leave,
        world.arrive,
        lambda: setattr(world.group, "homes", [("", "main")]),
        lambda: setattr(world.main, "homes", []),
    ]
    for number in range(150):
        if chance.random() < 0.1:
            places[0]()
            places.append(places.pop(0))
        name = b"%d" % number
        calls[name] = world.submit(put(A, name), timeout=chance.choice([0.5, 5.0]), numbered=chance.random() < 0.8)
        world.wait(chance.choice([0, 0.01, 0.3]))
    world.wait(10)
    applied = Counter(one.value for one in world.main.applied + world.group.applied)
    for name, call in calls.items():
        result = world.done[call]
        if isinstance(result, Written):
            assert applied[name] == 1
        elif isinstance(result, OutcomeUnknownError):
            assert applied[name] <= 1
        else:
            assert not isinstance(result, MovedError)
            assert not applied[name], result
    assert sum(isinstance(world.done[call], Written) for call in calls.values()) > 40


# --- over sockets -------------------------------------------------------------------------------------------------------


@pytest.fixture
def servers() -> Iterator[tuple[Cluster, Cluster]]:
    """The clusters main and metrics, each with a server that listens."""
    main, group = Cluster("main", 500), Cluster("metrics", 100)
    group.homes = [("", "main"), ("metrics/", "")]
    with fake_server(main.answer) as first, fake_server(group.answer) as second:
        main.target, group.target = first.target, second.target
        first.list, second.list = listing(first), listing(second, cluster="c2")
        yield main, group


def move(main: Cluster, group: Cluster) -> None:
    main.groups = (GroupInfo("metrics", 1, "c2", (ServerElsewhere(*group.target),), "", 7),)
    main.homes = [("metrics/", "metrics")]


def test_a_client_for_threads_follows_keys(servers: tuple[Cluster, Cluster]) -> None:
    main, group = servers
    with Client([main.target]) as client:
        client.kv_put(A, b"1")
        move(main, group)
        views: queue.SimpleQueue[View | CoorddError] = queue.SimpleQueue()
        subscribed = client.subscribe(KvGet(A), views.put)
        assert views.get(timeout=60).index == INDEXES + 100  # type: ignore[union-attr]
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda number: client.kv_put(f"metrics/{number}", b"2"), range(50)))
        client.kv_put(B, b"3")
        assert client.kv_get("metrics/7", consistency="stale").value == b"2"  # type: ignore[union-attr]
        started = client.start(request_types.kv_get("metrics/8", "default"))
        assert started.result(60).value == b"2"  # type: ignore[union-attr]
        subscribed.close()
    assert views.empty()
    assert not group.results
    assert not main.results
    assert len(group.applied) == 50
    assert [one.key for one in main.applied] == [A, B]


@pytest.mark.parametrize("uv", [False, True])
def test_a_client_for_asyncio_follows_keys(servers: tuple[Cluster, Cluster], uv: bool) -> None:
    main, group = servers

    async def work() -> None:
        async with AsyncClient([main.target], token="own") as client:
            await client.kv_put(B, b"1")
            move(main, group)
            await asyncio.gather(*(client.kv_put(f"metrics/{number}", b"2") for number in range(50)))
            reply = await client.send(put(A, b"3"), token="theirs", timeout=60)
            assert isinstance(reply, Written)
            posted: asyncio.Future[ReplyBody | CoorddError] = asyncio.get_running_loop().create_future()
            client.post(Read(KvGet(A)), posted.set_result, token="theirs", timeout=60)
            assert value(await posted) == b"3"  # type: ignore[arg-type]
            async with contextlib.aclosing(client.subscribe(KvGet(A))) as views:
                assert (await anext(views)).index > INDEXES
            open_read = asyncio.ensure_future(client.kv_get(A))
            await asyncio.sleep(0)
            open_read.cancel()
        with pytest.raises(TransportError, match="closed"):
            await client.kv_get(A)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop if uv else None) as runner:
        runner.run(asyncio.wait_for(work(), 240))
    assert not any(one.token for one in main.seen if isinstance(one.body, Read) and one.body.query == ListGroups())
    assert len(group.applied) == 51
    assert not group.results, "the registrations were given back"
    assert not main.results
    assert {one.token for one in group.seen if isinstance(one.body, Read)} == {"theirs", "own"}


def test_a_client_follows_keys_on_one_loop_after_the_other(servers: tuple[Cluster, Cluster]) -> None:
    main, group = servers
    move(main, group)
    client = AsyncClient([main.target])

    async def work(number: bytes) -> None:
        async with asyncio.timeout(240):
            await client.kv_put(A, number)
            assert (await anext(client.subscribe(KvGet(A)))).value.pairs[0].value == number  # type: ignore[union-attr]

    for number in b"1", b"2":
        asyncio.run(work(number))
    client.close()
    assert [one.value for one in group.applied] == [b"1", b"2"]


def test_the_next_part_of_a_list_is_asked_for_at_once(
    servers: tuple[Cluster, Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an empty one from the group. Nothing else would wake the client in time."""
    monkeypatch.setattr(groups, "PATIENCE_SECONDS", 1000.0)
    monkeypatch.setattr("coordd.client.core._KEEPALIVE_SECONDS", 1000.0)
    main, group = servers
    move(main, group)
    main.keys["z"] = KvPair("z", b"", 0, 1, 1, 0, 1)
    with Client([main.target], timeout=20) as client:
        assert client.kv_keys() == ("z",)


def test_client_finds_a_group_whose_servers_were_all_replaced() -> None:
    world = World()
    world.move()
    world.clusters["group:2"] = world.clusters.pop("group:1")
    call = world.submit(put(A))
    world.wait(2)
    world.main.groups = (GroupInfo("metrics", 1, "c2", (ServerElsewhere("group:2", "K"),), "", 7),)
    world.wait(3)
    assert isinstance(world.done.get(call), Written)
