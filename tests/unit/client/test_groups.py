"""Tests how a client routes keys that move between Raft groups, against small models of the clusters."""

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

from coordd.client import Client, request_types
from coordd.client.aio import AsyncClient
from coordd.client.cluster_connection import ClusterConnection
from coordd.client.protocol import groups
from coordd.client.protocol.calls import Call
from coordd.client.protocol.core import ClientCore
from coordd.client.protocol.groups import CoreWithGroups
from coordd.client.protocol.routing import INDEXES, NO_SNAPSHOT, KeyRouter
from coordd.client.protocol.subscriptions import Subscription
from coordd.client.recipes.pages import Pages
from coordd.errors import (
    ConflictError,
    CoorddError,
    DeniedError,
    InvalidError,
    MovedError,
    NoLeaderError,
    NoPathError,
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
from coordd.messages.pages import folded_keys
from coordd.messages.query import Keys, KvGet, KvList, KvPair, KvPairs, ListNodes
from coordd.messages.shard_map import ShardMap
from tests.support.seeds import seeds
from tests.unit.client.fake_server import fake_server, listing

MOVED = "these keys have moved"
A, B = "metrics/a", "app/b"


def put(key: str, value: bytes = b"v") -> Write:
    return Write(msgspec.Raw(encode(KvPut(key, value))))


class ModelCluster:
    """A cluster's keys, write deduplication and shard map."""

    def __init__(self, name: str, index: int) -> None:
        self.name = name
        self.index = index
        self.owners: list[tuple[str, str]] = []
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
                return ReadResult(self.index, Groups(self.groups, tuple(PrefixOwner(*owner) for owner in self.owners)))
            case Write():
                return Written(self._write(body))
            case Read(query=query) | Subscribe(query=query):
                try:
                    if ShardMap(self.owners).of(query):
                        return Error("moved", MOVED)
                except ConflictError as error:
                    paged = isinstance(query, KvList) and query.after is not None
                    return Error("moved" if paged else "conflict", error.text)
                if isinstance(query, KvList):
                    return ReadResult(self.index, self._list(query))
                pairs = KvPairs((self.keys[query.key],) if isinstance(query, KvGet) and query.key in self.keys else ())
                if isinstance(body, Subscribe):
                    return View(body.subscription, self.index, 0, pairs, changed=self.index)
                return ReadResult(self.index, pairs)
        raise AssertionError(body)

    def _list(self, query: KvList) -> Keys | KvPairs:
        """Return a page of at most two keys."""
        first, end = query.part or ("", "")
        keys = sorted(key for key in self.keys if key.startswith(query.prefix) and key >= first)
        keys = [key for key in keys if key > (query.after or "") and (not end or key < end)]
        page, following = keys[:2], keys[1] if len(keys) > 2 else ""
        if query.keys_only:
            return folded_keys(page, query, following)
        return KvPairs(tuple(self.keys[key] for key in page), following)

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
        if ShardMap(self.owners).of(command):
            return Failure(self.index, "moved", MOVED)
        assert isinstance(command, KvPut)
        self.applied.append(command)
        self.keys[command.key] = KvPair(command.key, command.value, 0, self.index, self.index, 0, 1)
        return Done(self.index)


class RoutingFixture:
    """A client core, the root cluster `main` and the group `metrics`. The clock moves only in `advance`."""

    def __init__(self, seed: int = 1, *, agent: bool = False) -> None:
        self.now = 1000.0
        self.main, self.group = ModelCluster("main", 500), ModelCluster("metrics", 100)
        self.group.owners = [("", "main")]
        self.clusters = {"main:1": self.main, "group:1": self.group}
        first = ClientCore({"main:1": "" if agent else "K"}, self.now, rng=random.Random(seed))
        self.core = CoreWithGroups(first)
        self.done: dict[Call, ReplyBody | RequestError] = {}
        self.views: list[tuple[Subscription, View | RequestError]] = []
        self.fault: Callable[[], str] = lambda: ""
        """Returns the next request's fault: "request" or "reply" is lost with the connection, or there is "silence"."""

    def add_group(self) -> None:
        """Add the group to the root cluster, without informing the client."""
        self.main.groups = (GroupInfo("metrics", 1, "c2", (ServerElsewhere("group:1", "K"),), "", 7),)

    def leave(self) -> None:
        self.add_group()
        self.main.owners = [("metrics/", "metrics")]

    def arrive(self) -> None:
        self.group.keys |= self.main.keys
        self.group.owners = [("", "main"), ("metrics/", "")]

    def move(self) -> None:
        self.leave()
        self.arrive()

    @property
    def cores(self) -> list[ClientCore]:
        return [self.core.root, *self.core.group_cores]

    def submit(self, body: Body, timeout: float = 10.0, numbered: bool = True) -> Call:
        call = self.core.root.new_call(body, self.now, timeout=timeout, numbered=numbered and isinstance(body, Write))
        self.core.start(call, self.now)
        self.run()
        return call

    def request(self, body: Body, numbered: bool = True) -> ReplyBody | RequestError:
        call = self.submit(body, numbered=numbered)
        self.advance(0.3)
        return self.done[call]

    def run(self) -> None:
        """Exchange frames until the cores have nothing more to send."""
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

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        while (due := self._deadline()) is not None and due <= end:
            self.now = max(self.now, due)
            self.run()
        self.now = end
        self.run()

    def _deadline(self) -> float | None:
        deadlines = [item.next_deadline for item in (self.core, *self.cores)]
        return min((item for item in deadlines if item is not None), default=None)


@pytest.fixture
def fixture() -> RoutingFixture:
    return RoutingFixture()


@pytest.mark.parametrize("by_name", [False, True])
def test_relayed_write_is_deduplicated_in_its_group(fixture: RoutingFixture, by_name: bool) -> None:
    fixture.move()
    fixture.request(put(A))
    faults = iter(["reply"])
    fixture.fault = lambda: next(faults, "")
    body = wrap_for_forwarding("metrics", put(A, b"once")) if by_name else put(A, b"once")
    call = fixture.core.root.new_call(body, fixture.now, timeout=10, numbered=not by_name, or_once=True, token="")
    fixture.core.start(call, fixture.now)
    fixture.run()
    fixture.advance(0.3)
    assert isinstance(fixture.done[call], Written)
    assert fixture.group.applied.count(KvPut(A, b"once")) == 1


def value(result: ReplyBody | RequestError) -> bytes:
    assert isinstance(result, ReadResult)
    assert isinstance(result.value, KvPairs)
    return result.value.pairs[0].value


def test_client_without_groups_does_not_request_the_shard_map(fixture: RoutingFixture) -> None:
    assert fixture.request(put(A)) == Written(Done(502))
    fixture.advance(100)
    assert not [request for request in fixture.main.seen if isinstance(request.body, Read)]
    assert not fixture.core.group_cores


def test_moved_keys_are_routed_to_their_group(fixture: RoutingFixture) -> None:
    assert fixture.request(put(A, b"1")) == Written(Done(502))
    fixture.move()
    assert value(fixture.request(Read(KvGet(A)))) == b"1"
    assert isinstance(fixture.request(put(A, b"2")), Written)
    assert isinstance(fixture.request(put(B, b"3")), Written)
    assert value(fixture.request(Read(KvGet(A)))) == b"2"
    assert value(fixture.request(Read(KvGet(B)))) == b"3"
    assert [item.key for item in fixture.main.applied] == [A, B]
    assert [item.value for item in fixture.group.applied] == [b"2"]
    refused = [item for item in fixture.main.seen if isinstance(item.body, Read) and item.body.query == KvGet(A)]
    assert len(refused) == 1, "later requests go there at once"


def test_write_waits_while_its_key_is_moving(fixture: RoutingFixture) -> None:
    fixture.leave()
    call = fixture.submit(put(A))
    fixture.advance(5)
    assert call not in fixture.done
    attempts = len(fixture.group.seen)
    assert 10 < attempts < 100, "retries back off"
    fixture.arrive()
    fixture.advance(0.3)
    assert isinstance(fixture.done[call], Written)
    assert len(fixture.group.applied) == 1


def test_write_fails_with_no_leader_if_the_move_outlasts_its_deadline(fixture: RoutingFixture) -> None:
    fixture.leave()
    call = fixture.submit(put(A), timeout=3)
    fixture.advance(3)
    assert isinstance(fixture.done[call], NoLeaderError)
    fixture.arrive()
    fixture.advance(10)
    assert not fixture.group.applied, "the write has no effect after its deadline"


def test_call_cancelled_during_a_move_is_not_retried(fixture: RoutingFixture) -> None:
    fixture.leave()
    call = fixture.submit(put(A))
    assert fixture.core.cancel(call)
    assert not fixture.core.cancel(call)
    fixture.arrive()
    fixture.advance(1)
    assert not fixture.group.applied
    assert call not in fixture.done


def test_call_in_a_group_is_cancelled_once(fixture: RoutingFixture) -> None:
    fixture.move()
    fixture.request(put(A))
    fixture.fault = lambda: "silence"
    call = fixture.submit(Read(KvGet(A)))
    assert [fixture.core.cancel(call), fixture.core.cancel(call)] == [True, False]
    assert not fixture.core.abandon()


def test_new_token_applies_in_groups_too(fixture: RoutingFixture) -> None:
    fixture.move()
    fixture.request(Read(KvGet(A)))
    fixture.core.root.token = "new"
    fixture.request(put(A))
    assert [request.token for request in fixture.group.seen if isinstance(request.body, Write)] == ["new", "new"], (
        "registration and write"
    )


def test_older_shard_map_is_ignored(fixture: RoutingFixture) -> None:
    """An operator, or a program behind this agent, may have read it from a lagging server."""
    fixture.move()
    fixture.request(Read(KvGet(A)))
    known, fixture.main.groups, fixture.main.index = fixture.main.groups, (), 400
    fixture.request(Read(ListGroups(), "stale"))
    fixture.main.groups = known
    before = len(fixture.main.seen)
    fixture.request(Read(KvGet(A)))
    assert len(fixture.main.seen) == before


def test_only_transactions_may_span_clusters(fixture: RoutingFixture) -> None:
    fixture.move()
    steps = tuple(Step(Expect("key", key), change=KvPut(key, b"")) for key in (A, B))
    both = Write(msgspec.Raw(encode(Transaction(steps))))
    fixture.request(Read(KvGet(A)))
    assert isinstance(fixture.request(both), Written)
    assert fixture.main.applied == [Transaction(steps)]
    assert isinstance(fixture.request(Read(KvList(""))), ConflictError)


def test_root_cluster_index_is_not_used_in_a_group(fixture: RoutingFixture) -> None:
    """Each group has its own indexes. Blocking on the root cluster's index in a group could skip a change."""
    fixture.move()
    fixture.group.index = 9_000
    result = fixture.request(Read(KvGet(A)))
    assert isinstance(result, ReadResult)
    assert result.index == INDEXES + 9_000
    for index, understood in ((500, 0), (result.index, 9_000)):
        fixture.request(Read(KvGet(A), index=index, wait_ms=5))
        read = fixture.group.seen[-1].body
        assert isinstance(read, Read)
        assert (read.index, read.wait_ms) == (understood, 5 if understood else 0)


def test_read_in_a_group_with_a_negative_wait_is_not_hedged_at_once(fixture: RoutingFixture) -> None:
    fixture.move()
    fixture.request(Read(KvGet(A)))
    fixture.fault = lambda: "silence"
    call = fixture.submit(Read(KvGet(A), index=INDEXES + 1, wait_ms=-1000))
    attempt = fixture.core._routed[call].attempt
    assert attempt is not None
    assert attempt.late_at > fixture.now


def test_write_sequenced_by_another_client_is_left_to_that_client(fixture: RoutingFixture) -> None:
    fixture.main.results[7] = {}
    fixture.move()
    body = put(A)
    call = fixture.submit(Write(body.command, 7, 1, 1), numbered=False)
    assert fixture.done[call] == Written(Failure(501, "moved", MOVED))
    assert not fixture.group.applied
    fixture.advance(1)
    fixture.group.results[8] = {}
    assert isinstance(
        fixture.request(wrap_for_forwarding("metrics", Write(body.command, 8, 1, 1)), numbered=False), Written
    )
    assert len(fixture.group.applied) == 1, "that client then names the group"
    assert isinstance(fixture.group.seen[-1].body, Write), "it is asked directly"


def test_program_behind_an_agent_reroutes_only_writes() -> None:
    fixture = RoutingFixture(agent=True)
    fixture.move()

    class ModelAgent(ModelCluster):
        def answer(self, request: Request) -> ReplyBody:
            body = request.body
            if isinstance(body, Elsewhere):
                self.seen.append(request)
                inner = Request(request.version, request.id, request.token, request.budget_ms, _inner(body))
                return fixture.group.answer(inner)
            if isinstance(body, Read) and body.query == KvGet(A):
                return fixture.group.answer(request)
            return super().answer(request)

    agent = ModelAgent("main", 500)
    agent.groups, agent.owners = fixture.main.groups, fixture.main.owners
    fixture.clusters = {"main:1": agent}
    for number in b"1", b"2":
        assert isinstance(fixture.request(put(A, number)), Written)
        assert value(fixture.request(Read(KvGet(A)))) == number
    assert [item.value for item in fixture.group.applied] == [b"1", b"2"]
    assert {item.body.datacenter for item in agent.seen if isinstance(item.body, Elsewhere)} == {"metrics"}
    assert not any(isinstance(_inner(item.body), Read) for item in agent.seen if isinstance(item.body, Elsewhere))


def _inner(body: Elsewhere) -> Body:
    return decode_body(body.body)


def add_remote_datacenter(fixture: RoutingFixture) -> None:
    """Turn the fixture's clusters into a remote datacenter, behind a local cluster without groups."""
    fixture.move()

    class LocalCluster(ModelCluster):
        def answer(self, request: Request) -> ReplyBody:
            if not isinstance(request.body, Elsewhere):
                return super().answer(request)
            body = _inner(request.body)
            is_routed = isinstance(body, Write) and not body.client and body.command == put(A).command
            remote = fixture.group if is_routed else fixture.main  # a gateway routes only unnumbered writes
            return remote.answer(msgspec.structs.replace(request, body=body))

    fixture.clusters["main:1"] = LocalCluster("local", 10)


def test_relayed_shard_map_of_a_remote_datacenter_does_not_route_local_keys(fixture: RoutingFixture) -> None:
    add_remote_datacenter(fixture)
    assert isinstance(fixture.request(wrap_for_forwarding("dc2", Read(ListGroups()))), ReadResult)
    assert isinstance(fixture.request(put(A)), Written)
    assert (fixture.clusters["main:1"].applied, fixture.group.applied) == ([KvPut(A, b"v")], [])


@pytest.mark.parametrize("loses_reply", [False, True])
def test_write_reaches_a_group_of_a_remote_datacenter_once(fixture: RoutingFixture, loses_reply: bool) -> None:
    add_remote_datacenter(fixture)
    fixture.core.root.datacenter = "dc2"
    fixture.request(put(B))  # registers the client
    faults = iter(["", "reply" if loses_reply else ""])
    fixture.fault = lambda: next(faults, "")
    result = fixture.request(put(A))
    assert fixture.group.applied == [KvPut(A, b"v")]
    assert isinstance(result, OutcomeUnknownError) if loses_reply else result == Written(Done(fixture.group.index))


# --- lists --------------------------------------------------------------------------------------------------------------


def listed(fixture: RoutingFixture, query: KvList) -> ReadResult:
    pages = Pages(query)
    while not pages.complete:
        result = fixture.request(Read(pages.query))
        if isinstance(result, RequestError):
            pages.refused(result)
        else:
            assert isinstance(result, ReadResult)
            pages.add(result)
    return pages.result


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_list_across_clusters_is_merged(seed: int) -> None:
    rng = random.Random(seed)
    fixture = RoutingFixture(seed)
    fixture.add_group()
    moved = rng.choice([["b/"], ["b/", "d/"], ["a/b/"], ["b/a", "b/b"], ["b/", "b0"], ["a", "b", "d"]])
    fixture.main.owners = [(prefix, "metrics") for prefix in moved]
    fixture.group.owners = [("", "main"), *((prefix, "") for prefix in moved)]
    names = {"".join(rng.choices("abd/0é", k=rng.randint(1, 4))) for _ in range(40)}
    for name in sorted(names):
        owner = fixture.group if name.startswith(tuple(moved)) else fixture.main
        owner.keys[name] = KvPair(name, b"", 0, 1, 1, 0, 1)
        fixture.main.keys.setdefault(name, KvPair(name, b"being deleted", 0, 1, 1, 0, 1))
    for prefix in ("", "a", "b", "b/", "a/", "c"):
        expected = [name for name in sorted(names) if name.startswith(prefix)]
        pairs = listed(fixture, KvList(prefix)).value
        assert isinstance(pairs, KvPairs)
        assert [(pair.key, pair.value) for pair in pairs.pairs] == [(name, b"") for name in expected]
        for separator in ("", "/"):
            query = KvList(prefix, keys_only=True, separator=separator)
            assert listed(fixture, query).value == folded_keys(expected, query)


@pytest.mark.parametrize("consistency", ["default", "consistent", "stale"])
def test_list_across_clusters_is_one_request_unless_stale(consistency: Consistency) -> None:
    router = KeyRouter()
    router.learn(Groups((GroupInfo("metrics", 1, "c2", (), "", 7),), (PrefixOwner("m/", "metrics"),)), 1)
    route = router.route(Read(KvList("", after=""), consistency))
    assert (route.body == Read(KvList(""), consistency)) == (consistency != "stale")
    too_large = InvalidError("too large")
    assert (route.seen(too_large) is too_large) == (consistency != "default")


def test_browsing_across_clusters_takes_no_snapshot(fixture: RoutingFixture) -> None:
    fixture.move()
    fixture.request(put(A))
    page = fixture.request(Read(KvList("", keys_only=True, after=NO_SNAPSHOT)))
    assert isinstance(page, ReadResult)
    assert isinstance(page.value, Keys)
    assert page.value.keys == (A,)
    assert not [request for request in fixture.main.seen if request.body == Read(KvList("", keys_only=True))]


def test_blocking_read_across_several_clusters_is_refused(fixture: RoutingFixture) -> None:
    fixture.move()
    for index in 0, 5:
        result = fixture.request(Read(KvList("", after=""), index=index, wait_ms=5000))
        assert isinstance(result, ConflictError) == bool(index)
    subscription = fixture.core.subscribe(KvList(""), fixture.now)
    fixture.run()
    assert isinstance(dict(fixture.views)[subscription], ConflictError)


# --- subscriptions ------------------------------------------------------------------------------------------------------


def test_subscription_follows_its_keys_to_a_group_and_back(fixture: RoutingFixture) -> None:
    subscription = fixture.core.subscribe(KvGet(A), fixture.now)
    fixture.run()
    assert [view.index for _, view in fixture.views if isinstance(view, View)] == [500]
    fixture.move()
    fixture.core.root.received("main:1", encode_reply(Reply(subscription.request, Error("moved", MOVED))), fixture.now)
    fixture.advance(1)
    assert [view.index for _, view in fixture.views if isinstance(view, View)] == [500, INDEXES + 100]
    (group,) = fixture.core.group_cores
    other = fixture.core.subscribe(KvGet(B), fixture.now)
    for _ in range(4):
        fixture.core.taken(subscription, fixture.now)
    fixture.run()
    assert other.number != subscription.number or other.server != subscription.server

    fixture.main.index, fixture.main.owners, fixture.group.owners = 600, [], [("", "main")]
    group.received("group:1", encode_reply(Reply(subscription.request, Error("moved", MOVED))), fixture.now)
    fixture.advance(1)
    assert [view.index for source, view in fixture.views if source is subscription and isinstance(view, View)][
        -1
    ] == 600
    fixture.core.unsubscribe(subscription, fixture.now)
    assert not group.abandon_subscriptions()
    assert fixture.core.abandon_subscriptions() == [other]


def test_lagging_server_does_not_show_keys_from_before_their_moves(fixture: RoutingFixture) -> None:
    """The keys have moved to the group and back, and that server still has their original values."""
    fixture.move()
    fixture.request(Read(KvGet(A)))
    subscription = fixture.core.subscribe(KvGet(A), fixture.now)
    fixture.run()
    fixture.main.index, fixture.main.owners, fixture.group.owners = 900, [], [("", "main")]
    (group,) = fixture.core.group_cores
    group.received("group:1", encode_reply(Reply(subscription.request, Error("moved", MOVED))), fixture.now)
    seen = len(fixture.views)
    answer = fixture.main.answer

    def lagging(request: Request) -> ReplyBody:
        if isinstance(request.body, Subscribe):
            return View(request.body.subscription, 450, 0, KvPairs(()))
        return answer(request)

    fixture.main.answer = lagging
    fixture.advance(1)
    assert subscription.server == "main:1"
    assert len(fixture.views) == seen


def test_failed_subscription_in_a_group_ends_no_other(fixture: RoutingFixture) -> None:
    """Each cluster numbers its subscriptions independently."""
    fixture.move()
    fixture.request(Read(KvGet(A)))
    in_group, in_root = (fixture.core.subscribe(KvGet(key), fixture.now) for key in (A, B))
    fixture.run()
    assert in_group.number == in_root.number
    (group,) = fixture.core.group_cores
    group.received("group:1", encode_reply(Reply(in_group.request, Error("denied", "no"))), fixture.now)
    fixture.run()
    assert isinstance(fixture.views[-1][1], DeniedError)
    fixture.core.unsubscribe(in_group, fixture.now)
    assert fixture.core.abandon_subscriptions() == [in_root]


def test_non_key_subscription_goes_to_the_root_cluster(fixture: RoutingFixture) -> None:
    fixture.move()
    fixture.request(Read(KvGet(A)))
    subscription = fixture.core.subscribe(ListNodes(), fixture.now)
    fixture.run()
    assert subscription.server == "main:1"


# --- removed groups ---


def test_keys_of_a_removed_group_are_found_in_the_root_cluster(fixture: RoutingFixture) -> None:
    fixture.move()
    fixture.request(put(A))
    subscription = fixture.core.subscribe(KvGet(A), fixture.now)
    fixture.run()
    (group,) = fixture.core.group_cores
    fixture.main.owners, fixture.main.groups = [], ()
    fixture.main.keys |= fixture.group.keys
    del fixture.clusters["group:1"]
    group.lost("group:1", fixture.now)
    fixture.advance(5)
    assert value(fixture.request(Read(KvGet(A)))) == b"v"
    assert subscription.server == "main:1"
    assert not fixture.core.group_cores


@pytest.mark.parametrize("asked_before", [True, False])
def test_group_removed_soon_after_an_operator_request_blocks_no_call(
    fixture: RoutingFixture, asked_before: bool
) -> None:
    fixture.move()
    fixture.request(Read(ListGroups()))
    if asked_before:
        fixture.request(put(A))
    fixture.advance(5)
    fixture.main.owners, fixture.main.groups = [], ()
    fixture.main.keys |= {A: KvPair(A, b"v", 0, 1, 1, 0, 1)}
    del fixture.clusters["group:1"]
    for group in fixture.core.group_cores:
        group.lost("group:1", fixture.now)
    assert value(fixture.request(Read(KvGet(A)))) == b"v"


def test_write_that_may_have_reached_a_removed_group_is_not_rerouted(fixture: RoutingFixture) -> None:
    fixture.move()
    fixture.request(put(A, b"1"))
    (group,) = fixture.core.group_cores
    fixture.fault = lambda: "silence"
    call = fixture.submit(put(A, b"2"), timeout=5)
    fixture.fault = lambda: ""
    fixture.main.owners, fixture.main.groups = [], ()
    del fixture.clusters["group:1"]
    group.lost("group:1", fixture.now)
    fixture.advance(2)
    fixture.request(Read(KvGet(A)))
    fixture.advance(5)
    assert isinstance(fixture.done[call], OutcomeUnknownError)
    assert not fixture.main.applied


@pytest.fixture
def behind_agent() -> RoutingFixture:
    """Return a client that has written to the group through an agent, which reaches the group while it is in
    `clusters`."""
    fixture = RoutingFixture(agent=True)
    fixture.move()
    answer = fixture.main.answer

    def relay(request: Request) -> ReplyBody:
        if not isinstance(request.body, Elsewhere):
            return answer(request)
        if "group:1" not in fixture.clusters:
            return Error(NoPathError.code, "No path to datacenter")
        return fixture.group.answer(msgspec.structs.replace(request, body=_inner(request.body)))

    fixture.main.answer = relay
    assert isinstance(fixture.request(put(A, b"1")), Written)
    return fixture


@pytest.mark.parametrize("reached_group", [False, True])
def test_write_through_an_agent_takes_effect_once_after_a_merge(
    behind_agent: RoutingFixture, reached_group: bool
) -> None:
    fixture = behind_agent
    if reached_group:
        fixture.fault = lambda: "silence"
        call = fixture.submit(put(A, b"2"))
        fixture.fault = lambda: ""
    fixture.main.owners, fixture.main.groups = [], ()
    del fixture.clusters["group:1"]
    if reached_group:
        fixture.core.group_cores[0].lost("main:1", fixture.now)
    else:
        call = fixture.submit(put(A, b"2"))
    fixture.advance(10)
    assert isinstance(fixture.done[call], OutcomeUnknownError if reached_group else Written)
    assert [*fixture.group.applied, *fixture.main.applied] == [KvPut(A, b"1"), KvPut(A, b"2")]


def test_write_to_a_group_without_a_path_reports_that(behind_agent: RoutingFixture) -> None:
    del behind_agent.clusters["group:1"]
    call = behind_agent.submit(put(A), timeout=3)
    behind_agent.advance(3)
    assert isinstance(behind_agent.done[call], NoPathError)


# --- randomized ---


@pytest.mark.slow
@seeds(24)
def test_no_write_is_lost_or_applied_twice(seed: int) -> None:
    """Keys move back and forth while connections are lost."""
    rng = random.Random(seed)
    fixture = RoutingFixture(seed)
    fixture.add_group()
    fixture.fault = lambda: rng.choice(["request", "reply"]) if rng.random() < 0.1 else ""
    calls: dict[bytes, Call] = {}
    phases: list[Callable[[], None]] = [
        fixture.leave,
        fixture.arrive,
        lambda: setattr(fixture.group, "owners", [("", "main")]),
        lambda: setattr(fixture.main, "owners", []),
    ]
    for number in range(150):
        if rng.random() < 0.1:
            phases[0]()
            phases.append(phases.pop(0))
        name = b"%d" % number
        calls[name] = fixture.submit(put(A, name), timeout=rng.choice([0.5, 5.0]), numbered=rng.random() < 0.8)
        fixture.advance(rng.choice([0, 0.01, 0.3]))
    fixture.advance(10)
    applied = Counter(command.value for command in fixture.main.applied + fixture.group.applied)
    for name, call in calls.items():
        result = fixture.done[call]
        if isinstance(result, Written):
            assert applied[name] == 1
        elif isinstance(result, OutcomeUnknownError):
            assert applied[name] <= 1
        else:
            assert not isinstance(result, MovedError)
            assert not applied[name], result
    assert sum(isinstance(fixture.done[call], Written) for call in calls.values()) > 40


# --- over sockets -------------------------------------------------------------------------------------------------------


@pytest.fixture
def servers() -> Iterator[tuple[ModelCluster, ModelCluster]]:
    """Yield the clusters `main` and `metrics`, each behind a fake server."""
    main, group = ModelCluster("main", 500), ModelCluster("metrics", 100)
    group.owners = [("", "main"), ("metrics/", "")]
    with fake_server(main.answer) as first, fake_server(group.answer) as second:
        main.target, group.target = first.target, second.target
        first.list, second.list = listing(first), listing(second, cluster="c2")
        yield main, group


def move(main: ModelCluster, group: ModelCluster) -> None:
    main.groups = (GroupInfo("metrics", 1, "c2", (ServerElsewhere(*group.target),), "", 7),)
    main.owners = [("metrics/", "metrics")]


def test_blocking_client_follows_moved_keys(servers: tuple[ModelCluster, ModelCluster]) -> None:
    main, group = servers
    with Client([main.target]) as client:
        client.kv_put(A, b"1")
        move(main, group)
        views: queue.SimpleQueue[View | CoorddError] = queue.SimpleQueue()
        subscribed = client.subscribe(KvGet(A), views.put)
        assert views.get(timeout=60).index == INDEXES + 100
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda number: client.kv_put(f"metrics/{number}", b"2"), range(50)))
        client.kv_put(B, b"3")
        assert client.kv_get("metrics/7", consistency="stale").value == b"2"
        started = client.start(request_types.kv_get("metrics/8", "default"))
        assert started.result(60).value == b"2"
        subscribed.close()
    assert views.empty()
    assert not group.results
    assert not main.results
    assert len(group.applied) == 50
    assert [command.key for command in main.applied] == [A, B]


@pytest.mark.parametrize("uv", [False, True])
def test_async_client_follows_moved_keys(servers: tuple[ModelCluster, ModelCluster], uv: bool) -> None:
    main, group = servers

    async def work() -> None:
        async with ClusterConnection([main.target], token="own") as client:
            await client.kv_put(B, b"1")
            move(main, group)
            await asyncio.gather(*(client.kv_put(f"metrics/{number}", b"2") for number in range(50)))
            reply = await client.send(put(A, b"3"), token="theirs", timeout=60)
            assert isinstance(reply, Written)
            posted: asyncio.Future[ReplyBody | CoorddError] = asyncio.get_running_loop().create_future()
            client.post(Read(KvGet(A)), posted.set_result, token="theirs", timeout=60)
            assert value(await posted) == b"3"
            async with contextlib.aclosing(client.subscribe(KvGet(A))) as views:
                assert (await anext(views)).index > INDEXES
            open_read = asyncio.ensure_future(client.kv_get(A))
            await asyncio.sleep(0)
            open_read.cancel()
        with pytest.raises(TransportError, match="closed"):
            await client.kv_get(A)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop if uv else None) as runner:
        runner.run(asyncio.wait_for(work(), 240))
    assert not any(
        request.token for request in main.seen if isinstance(request.body, Read) and request.body.query == ListGroups()
    )
    assert len(group.applied) == 51
    assert not group.results, "the client has unregistered"
    assert not main.results
    assert {request.token for request in group.seen if isinstance(request.body, Read)} == {"theirs", "own"}


def test_async_client_follows_moved_keys_on_successive_loops(servers: tuple[ModelCluster, ModelCluster]) -> None:
    main, group = servers
    move(main, group)
    client = AsyncClient([main.target])

    async def work(number: bytes) -> None:
        async with asyncio.timeout(240):
            await client.kv_put(A, number)
            assert (await anext(client.subscribe(KvGet(A)))).value.pairs[0].value == number

    for number in b"1", b"2":
        asyncio.run(work(number))
    client.close()
    assert [command.value for command in group.applied] == [b"1", b"2"]


def test_next_page_of_a_list_is_requested_at_once(
    servers: tuple[ModelCluster, ModelCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The group's page is empty, and no timer would wake the client in time."""
    monkeypatch.setattr(groups, "ATTEMPT_TIMEOUT_S", 1000.0)
    monkeypatch.setattr("coordd.client.protocol.core._KEEPALIVE_S", 1000.0)
    main, group = servers
    move(main, group)
    main.keys["z"] = KvPair("z", b"", 0, 1, 1, 0, 1)
    with Client([main.target], timeout=20) as client:
        assert client.kv_keys() == ("z",)


def test_client_finds_a_group_whose_servers_were_all_replaced(fixture: RoutingFixture) -> None:
    fixture.move()
    fixture.clusters["group:2"] = fixture.clusters.pop("group:1")
    call = fixture.submit(put(A))
    fixture.advance(2)
    fixture.main.groups = (GroupInfo("metrics", 1, "c2", (ServerElsewhere("group:2", "K"),), "", 7),)
    fixture.advance(3)
    assert isinstance(fixture.done.get(call), Written)
