"""The index of a result that depends on permissions wakes every reader that has other content."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.messages import acl
from coordd.messages import command as c
from coordd.messages.client import Keepalive, Read, ReadResult, Subscribe, View
from coordd.messages.prepared_query import FindPreparedQuery, PreparedQuery, PutPreparedQuery
from coordd.messages.query import KvList, ListChecks, ListNodes, ListServices, Query, ServiceHealth
from coordd.messages.timeline import ListTimeline, Timeline
from coordd.server.requests import filtered_index
from coordd.server.requests.filtered_index import RestrictedIndexes
from tests.support.server.builders import expect, write
from tests.support.server.harness import RequestHarness
from tests.unit.server.requests.subscriber import ALL_NODES, ROOT, WEB, Subscriber, grant, register, run

SOME = (
    '{"service": {"web": "read"}, "node": {"n1": "read", "n2": "read"},'
    ' "key_prefix": {"app/": "read", "app/hidden": "deny"}, "query": {"q": "read"}}'
)
FEWER = SOME.replace(', "n2": "read"', "")
ALL = '{"service_prefix": {"": "read"}, "node_prefix": {"": "read"}, "key_prefix": {"": "read"}}'
KEYS = KvList("app/")
QUERIES = (WEB, ListNodes(), ListServices(), ListChecks(status="critical"), KEYS, KvList("app/", keys_only=True))
PREPARED = (ServiceHealth("web", prepared="q"), FindPreparedQuery("q"))


def read(server: RequestHarness, query: Query = WEB) -> ReadResult:
    return expect(ReadResult, server.request(Read(query), token="reader"))


def canary(node: int) -> c.Register:
    check = c.CheckDefinition("up", "up", "critical", "web")
    return c.Register(
        f"n{node}", "10.0.0.1", services=(c.ServiceDefinition("web", "web", ("canary",)),), checks=(check,)
    )


def prepare(server: RequestHarness) -> RequestHarness:
    register(server, 1)
    run(server, PutPreparedQuery("id-q", PreparedQuery("web", "q")))
    grant(server, "reader", SOME)
    return server


@pytest.fixture
def web(single: RequestHarness) -> RequestHarness:
    return prepare(single)


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[list[RequestHarness]]:
    """Three servers that have the same log, if each gets the same commands."""
    servers = []
    for number in range(3):
        (tmp_path / str(number)).mkdir()
        servers.append(server := RequestHarness(tmp_path / str(number)))
        server.become_leader()
        prepare(server)
    yield servers
    for server in servers:
        server.close()


def random_command(rng: random.Random) -> c.Command:
    node, key = rng.choice([2, 2, 3]), rng.choice(["app/a", "app/hidden"])
    if rng.random() < 0.15:
        return c.AclPutPolicy("reader", rng.choice([SOME, SOME, FEWER, ALL]))
    return rng.choice([canary(node), c.Deregister(f"n{node}"), c.KvPut(key, rng.randbytes(8)), c.KvDelete(key)])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_index_rises_with_every_change_for_a_reader_that_alternates_between_servers(
    servers: list[RequestHarness], seed: int
) -> None:
    rng = random.Random(seed)
    last = {query: read(servers[0], query) for query in (*QUERIES, *PREPARED)}
    at_server: dict[tuple[int, Query], int] = {}
    for _ in range(60):
        commands = [random_command(rng) for _ in range(rng.choice([1, 1, 3]))]
        for server in servers:
            for command in commands:
                server.enqueue(write(command), token=ROOT)
            server.run()
        for query, before in last.items():
            peer = rng.randrange(3)
            after = last[query] = read(servers[peer], query)
            assert after.value == before.value or after.index > before.index, query
            assert after.index >= at_server.get((peer, query), 0), query
            at_server[peer, query] = after.index


@pytest.mark.slow
@pytest.mark.parametrize("query", [WEB, KEYS])
def test_index_hides_changes_while_the_server_sees_each_of_them(web: RequestHarness, query: Query) -> None:
    index = read(web, query).index
    blocked = web.send(Read(query, index=index, wait_ms=5_000), token="reader")
    for command in (canary(3), c.KvPut("app/hidden", b""), c.Deregister("n3"), c.KvDelete("app/hidden")) * 2:
        run(web, command)
    assert (web.replies.to(blocked), read(web, query).index) == ([], index)


def test_index_ignores_any_number_of_changes_of_other_topics_and_tokens(web: RequestHarness) -> None:
    index = read(web).index
    for number in range(3):
        run(web, c.KvPut("app/a", b"%d" % number))
        grant(web, "other", [SOME, ALL][number % 2])
    assert read(web).index == index


def test_new_snapshot_does_not_get_the_index_of_an_earlier_one_with_the_same_content(web: RequestHarness) -> None:
    subscriber = Subscriber(web, token="reader")
    added = register(web, 2)
    subscriber.read()
    assert subscriber.views[-1].changed == added
    run(web, c.Deregister("n2"))
    web.advance(1.2)  # the first page is no longer reused
    later = Subscriber(web, token="reader")
    later.read()
    assert later.views[-1].changed > added


def test_stream_index_rises_when_narrower_permissions_restore_earlier_content(web: RequestHarness) -> None:
    subscriber = Subscriber(web, token="reader")
    added = register(web, 2)
    grant(web, "reader", FEWER)
    subscriber.read()
    assert (subscriber.nodes, subscriber.views[-1].changed > added) == (["n1"], True)


@pytest.mark.parametrize("budget", [12_000, 1])
def test_gain_of_all_permissions_wakes_reads_and_subscriptions(web: RequestHarness, budget: int) -> None:
    web.budget.query = budget
    register(web, 3)
    index = read(web).index
    blocked = web.send(Read(WEB, index=index, wait_ms=5_000), token="reader")
    views = web.send(Subscribe(1, WEB), token="reader")
    subscriber = Subscriber(web, token="reader")
    gained = run(web, c.AclPutPolicy("reader", ALL_NODES))
    subscriber.read()
    assert [expect(ReadResult, body).index for body in web.replies.to(blocked)] == [gained]
    assert (expect(View, web.replies.to(views)[-1]).changed, subscriber.views[-1].changed) == (gained, gained)
    assert (read(web).index, read(web).filtered) == (gained, False)
    assert expect(ReadResult, web.request(Read(WEB), token=ROOT)).index < gained


def test_default_policy_that_allows_everything_raises_the_index(web: RequestHarness) -> None:
    index = read(web, ListNodes()).index
    assert index < run(web, acl.AclConfigure("allow")) == read(web, ListNodes()).index


def test_entries_are_bounded_and_anonymous_clients_evict_only_their_own(
    web: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(filtered_index, "MAX_BYTES", 10_000)
    index = read(web).index
    for number in range(50):
        web.request(Read(KvList(f"invented/{number}")))
    assert len(web.node.machine.topic_history) < 15
    register(web, 3)
    assert read(web).index == index


def test_timeline_search_position_is_not_a_change(web: RequestHarness) -> None:
    indexes, machine = RestrictedIndexes(), web.node.machine
    first = machine.applied
    for applied in (first, first + 1):
        assert indexes.index(machine, "", ListTimeline(), Timeline((), f"{applied} 1", applied), applied) == first


def test_stream_reports_a_change_that_was_undone_before_it_was_sent(web: RequestHarness) -> None:
    subscriber = Subscriber(web, token="reader")
    subscriber.read()
    web.replies.blocked.add(subscriber.connection)
    added = register(web, 2)
    run(web, c.Deregister("n2"))
    web.replies.blocked.clear()
    web.send(Keepalive(), connection=subscriber.connection)
    subscriber.read()
    assert subscriber.views[-1].changed > added


@pytest.mark.parametrize("budget", [12_000, 1])
def test_blocking_read_keeps_the_higher_index_of_another_server(web: RequestHarness, budget: int) -> None:
    web.budget.query = budget
    read(web)
    index = run(web, c.KvPut("unrelated", b""))
    blocked = web.send(Read(WEB, index=index, wait_ms=1_000), token="reader")
    web.advance(1.2)
    assert [expect(ReadResult, body).index for body in web.replies.to(blocked)] == [index]


def test_unfiltered_index_rises_with_gained_permissions(server: RequestHarness) -> None:
    register(server, 1)
    grant(server, "reader", SOME)
    gained = run(server, c.AclPutPolicy("reader", ALL))
    assert read(server).index == gained
