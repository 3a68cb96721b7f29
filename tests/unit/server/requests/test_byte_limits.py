"""Tests that large requests can't exhaust a server's memory while they are queued or cached."""

import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from coordd.messages import command as c
from coordd.messages.client import Body, Read, Subscribe
from coordd.messages.codec import wrap_for_forwarding
from coordd.messages.query import KvGet, KvList, ListChecks, ListServices, ReadTransaction
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer, RequestHarness, code
from tests.unit.server.acl_setup import ROOT, USER, secured
from tests.unit.server.gateway_harness import GatewayFixture, gateway_fixture
from tests.unit.server.rpc.group_harness import GroupAndRoot

MIB = 1 << 20
REQUESTS = 20
"""Together they have 30 MB."""


def large(number: int) -> ListServices:
    return ListServices(node_meta=((f"{number}", "x" * 2_000),) * 750)


def nested(number: int) -> ReadTransaction:
    prefixes = (f"mine/{number}/{step}" + "x" * 60_000 for step in range(25))
    return ReadTransaction(tuple(c.Step(look=c.Look("key", prefix, prefix=True)) for prefix in prefixes))


def retained_mib(send: Callable[[int], object]) -> float:
    """Return how much memory stays allocated after `REQUESTS` calls."""
    tracemalloc.start()
    try:
        for number in range(REQUESTS):
            send(number)
        return tracemalloc.get_traced_memory()[0] / MIB
    finally:
        tracemalloc.stop()


def connection(number: int) -> bytes:
    return b"connection %d" % number


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    return secured(make_server)


@pytest.fixture
def fixture(server: RequestHarness) -> Iterator[GatewayFixture]:
    yield from gateway_fixture(server)


@pytest.mark.slow
@pytest.mark.parametrize(("query", "token"), [(large, ""), (nested, ""), (nested, USER)])
def test_answered_queries_are_not_retained(
    server: RequestHarness, query: Callable[[int], ListServices], token: str
) -> None:
    assert retained_mib(lambda number: server.send(Read(query(number)), token=token)) < 8
    assert {code(body) for body in server.replies.to(server.send(Read(query(0)), token=token))} == {"ReadResult"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "body",
    [
        lambda number: Subscribe(1, large(number)),
        lambda number: Subscribe(1, nested(number)),
        lambda number: Read(large(number), "stale", index=1_000, wait_ms=5_000),
    ],
    ids=["subscription", "subscription with a nested key", "blocking read"],
)
def test_unauthenticated_watches_share_a_byte_quota(server: RequestHarness, body: Callable[[int], Body]) -> None:
    assert retained_mib(lambda number: server.send(body(number), connection=connection(number))) < 20
    assert server.codes(server.send(body(0), connection=b"last")) == ["busy"]
    assert "busy" not in server.codes(server.send(body(0), token=USER))
    assert server.codes(server.send(Subscribe(2, KvList("")), connection=b"small")) == ["View"]
    for number in range(REQUESTS):
        server.clients.watches.gone(connection(number))
    assert "busy" not in server.codes(server.send(body(0), connection=b"last"))


@pytest.mark.slow
def test_quota_counts_the_decoded_size(server: RequestHarness) -> None:
    small_values = Subscribe(1, ListServices(node_meta=(("ab", "cd"),) * 10_000))  # 70 kB, and 1.6 MB decoded
    requests = [server.send(small_values, connection=connection(number)) for number in range(15)]
    assert server.codes(requests[-1]) == ["busy"]


def test_unauthenticated_reads_that_wait_for_a_read_index_share_a_byte_quota(server: RequestHarness) -> None:
    def begin(body: Body, token: str, sender: bytes) -> int:
        request = server.enqueue(body, token=token, connection=sender)
        server.run_once()  # without the peers' responses
        return request

    requests = [
        begin(Read(large(number), "consistent"), f"invented {number}", connection(number)) for number in range(15)
    ]
    valid = begin(Read(large(0), "consistent"), USER, b"valid")
    assert server.codes(requests[-1]) == ["busy"]
    server.run()
    assert server.codes(valid) == ["ReadResult"]
    assert code(server.request(Read(large(0), "consistent"))) == "ReadResult"


def test_unauthenticated_requests_to_another_datacenter_share_a_byte_quota(fixture: GatewayFixture) -> None:
    child = fixture.join_dc2(token=ROOT)
    body = wrap_for_forwarding("dc2", Read(ListChecks(ids=("x" * 2_000,) * 750)))
    requests = []
    for number in range(15):
        requests.append(fixture.server.send(body, token=f"invented {number}", connection=connection(number)))
        while fixture.gateway.unsent:
            child.receive()
            fixture.gateway.flush()
    assert fixture.server.codes(requests[0]) == []
    assert fixture.server.codes(requests[-1]) == ["busy"]


def test_overlong_key_is_not_forwarded_to_another_datacenter(fixture: GatewayFixture) -> None:
    child = fixture.join_dc2(token=ROOT)
    child.receive()
    assert fixture.server.codes(fixture.server.send(wrap_for_forwarding("dc2", Read(KvGet("x" * 3_000))))) == [
        "invalid"
    ]
    assert child.receive() == []


def test_group_does_not_forward_an_overlong_token(make_server: MakeServer, server: RequestHarness) -> None:
    with closing(GroupAndRoot(server, make_server(1))) as host:
        assert host.group.codes(host.send(Read(KvGet("a")), "x" * 100_000)) == ["invalid"]
        host.run()
        assert host.resolved_tokens == []


def test_unknown_tokens_leave_quota_for_known_ones_in_a_group(make_server: MakeServer, server: RequestHarness) -> None:
    with closing(GroupAndRoot(server, make_server(1))) as host:
        assert host.code(Read(KvGet("mine/a")), USER) == "ReadResult"
        host.group.advance(6)  # the token must be looked up again
        for number in range(25):
            host.send(Read(large(number)), f"invented {number}", connection(number))
        assert host.group.codes(host.send(Read(large(0)), USER, b"valid")) == []


def test_refused_session_ids_are_not_retained(server: RequestHarness) -> None:
    server.send(write(c.CreateSession("x" * 100_000, "n1")), token=USER)
    assert list(server.duties._session_shares._owners) == []
