"""Input beyond each of the agent's limits is refused, under a cap on memory."""

import itertools
import json
from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

import pytest

from coordd import limits
from coordd.errors import RequestError
from coordd.limits import Limit
from coordd.messages.check import CheckSpec
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import RegisterService
from coordd_agent.etcd import watch
from coordd_agent.etcd.connection import wire
from coordd_agent.services.holders import join
from coordd_agent.services.registrations import Holder, LocalCheck, LocalService, Registrations, add_check, register
from tests.support.costly.requests import Grpc, Http, length_delimited
from tests.support.costly.shapes import nested
from tests.support.costs import DEEP, ENDLESS, LARGE, memory_cap
from tests.unit.agent.limits.probe import READ_BYTES, TENANT, Outcome, Probe, head, probe

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

Send = Callable[[Probe, int], Awaitable[Outcome]]
TXN, PUT, WATCH = "etcdserverpb.KV/Txn", "etcdserverpb.KV/Put", "etcdserverpb.Watch/Watch"


class Case(NamedTuple):
    limit: Limit
    excess: str
    send: Send
    """Sends an input of this size or depth."""
    status: str
    text: str
    fits_at_limit: bool = True
    """Whether to try an input at the limit too."""


def http(build: Callable[[int], Http | Grpc], token: str = TENANT) -> Send:
    return lambda agent, size: agent.send(build(size), token)


def document(method: str, url: str, build: Callable[[int], object], token: str = TENANT) -> Send:
    is_etcd = url.startswith("/v3/")
    return http(lambda size: Http(method, url, json.dumps(build(size)).encode(), is_etcd=is_etcd), token)


def endless(request: Http) -> Send:
    chunks = itertools.repeat(b"%x\r\n%b\r\n" % (READ_BYTES, b"a" * READ_BYTES))
    first = head(request, TENANT, "Transfer-Encoding: chunked")
    return lambda agent, size: agent.http(first, chunks, is_etcd=request.is_etcd)


async def endless_head(agent: Probe, size: int) -> Outcome:
    return await agent.http(b"GET /", itertools.repeat(b"a" * 1000))


async def endless_message(agent: Probe, size: int) -> Outcome:
    start = b"\0\xff\xff\xff\xff"
    return await agent.stream_frames(PUT, itertools.chain([start], itertools.repeat(b"a" * 16_384)))


def unknown_fields(count: int) -> dict[str, int]:
    return {f"a{number}": 0 for number in range(count)}


def nested_message(depth: int) -> Grpc:
    message = b""
    for level in range(depth, 0, -1):
        message = length_delimited(2 if level % 2 else 4, message)  # `success` and `request_txn`
    return Grpc(TXN, message)


def nested_transaction(depth: int) -> object:
    value: object = {}
    for level in range(depth - 1, 0, -1):
        value = {"success": [value]} if level % 2 else {"request_txn": value}
    return value


def transaction_parts(count: int) -> Grpc:
    """Return a transaction of empty nested ones, in groups of at most 128."""
    sizes = [min(128, count - at) for at in range(0, count, 128)]
    groups = [{"request_txn": {"success": [{"request_txn": {}}] * (size - 1)}} for size in sizes]
    return Grpc(TXN, wire.TxnRequest(success=groups).SerializeToString())


def watch_filters(count: int) -> Grpc:
    return Grpc(
        WATCH, wire.WatchRequest(create_request={"key": b"a", "filters": [0] * (count - 3)}).SerializeToString()
    )


async def watches(agent: Probe, count: int) -> Outcome:
    """Create watches on a stream whose limit is scaled down: the real one takes a minute to reach."""
    assert limits.ETCD_WATCHES.size == watch.MAX_WATCHES
    with pytest.MonkeyPatch.context() as patch, agent.host.grpc(WATCH, TENANT) as call:
        patch.setattr(watch, "MAX_WATCHES", 10)
        for _ in range(count - limits.ETCD_WATCHES.size + 10):
            call.send(wire.WatchRequest(create_request={"key": b"a"}).SerializeToString())
            response = wire.WatchResponse.FromString(await call.receive())
    return Outcome("canceled" if response.canceled else "0", response.cancel_reason)


def registry(change: Callable[[int], object]) -> Send:
    async def send(agent: Probe, count: int) -> Outcome:
        try:
            change(count)
        except RequestError as error:
            return Outcome(error.code, error.text)
        return Outcome("ok")

    return send


def names(count: int) -> Iterator[str]:
    return (f"a{number}" for number in range(count))


def services(count: int) -> object:
    service = register(Registrations(), ServiceDefinition("b", "b"), ()).services["b"]
    return register(Registrations(dict.fromkeys(names(count - 1), service)), ServiceDefinition("b", "b"), ())


def holders(service_id: str, count: int) -> object:
    """Join the service `b` while the service with this id has one holder less than `count`."""
    request = RegisterService(ServiceDefinition("b", "b"), (CheckSpec(ttl_ms=10_000),), holder="b")
    known = join(Registrations(), request, set(), 0)
    others = dict.fromkeys(names(count - 1), Holder(0, 10_000, ""))
    held = LocalService(ServiceDefinition(service_id, service_id), holders=others)
    return join(Registrations({**known.services, service_id: held}, known.checks), request, set(), 0)


def checks(count: int) -> object:
    spec = CheckSpec(id="b", ttl_ms=10_000)
    return add_check(Registrations(checks=dict.fromkeys(names(count - 1), LocalCheck(spec, ""))), spec, "")


SELF, SESSION, SERVICE = "/v1/status/leader", "/v1/session/create", "/v1/agent/service/register"
_TOO_MANY_OPERATIONS = "too many operations in txn request"
_TOO_LONG = "received message larger than max"
CASES = (
    Case(limits.HTTP_HEAD, LARGE, http(lambda n: Http("GET", f"{SELF}?{'a' * n}")), "431", "too large", False),
    Case(limits.HTTP_HEAD, ENDLESS, endless_head, "431", "too large", False),
    Case(
        limits.HTTP_HEADERS,
        LARGE,
        http(lambda n: Http("GET", SELF, headers=dict.fromkeys(names(n - 3), "a"))),
        "431",
        "too large",
    ),
    Case(limits.HTTP_PARAMETERS, LARGE, http(lambda n: Http("GET", f"{SELF}?{'&'.join(names(n))}")), "400", "than 256"),
    Case(limits.HTTP_BODY, LARGE, http(lambda n: Http("PUT", SESSION, b" " * n)), "413", "max size: 524288"),
    Case(limits.HTTP_BODY, ENDLESS, endless(Http("PUT", SESSION)), "413", "max size: 524288", False),
    Case(limits.HTTP_UNROUTED_BODY, LARGE, http(lambda n: Http("PUT", "/v1/a", b" " * n)), "413", "max size: 65536"),
    Case(limits.HTTP_JSON, LARGE, document("PUT", SESSION, unknown_fields), "400", "more than 16384 values"),
    Case(limits.HTTP_JSON, DEEP, document("PUT", SESSION, lambda n: {"a": nested(n - 1)}), "400", "exceeds 64 levels"),
    Case(
        limits.HTTP_UNAUTHORIZED_JSON,
        LARGE,
        document("PUT", SESSION, lambda n: {"Node": "", **unknown_fields(n - 1)}, token=""),
        "403",
        "lacks permission 'session:write'",
    ),
    Case(
        limits.HTTP_UNAUTHORIZED_JSON,
        LARGE,
        document("POST", "/v1/acl/login", lambda n: {"Meta": dict.fromkeys(names(n - 1), "")}),
        "400",
        "more than 1024 values",
    ),
    Case(
        limits.HTTP_DURATION,
        LARGE,
        document("PUT", SESSION, lambda n: {"TTL": "10s".zfill(n)}),
        "400",
        "invalid",
    ),
    Case(
        limits.CONSUL_TRANSACTION,
        LARGE,
        document("PUT", "/v1/txn", lambda n: [{"KV": {"Verb": "set", "Key": "a"}}] * n),
        "413",
        "too many operations (129 > 128)",
    ),
    Case(limits.ETCD_MESSAGE, LARGE, http(lambda n: Grpc(PUT, length_delimited(2, b"a" * (n - 4)))), "8", _TOO_LONG),
    Case(
        limits.ETCD_AUTH_REQUEST,
        LARGE,
        http(lambda n: Grpc("etcdserverpb.Auth/RoleGet", length_delimited(1, b"/" * (n - 4)))),
        "3",
        "request is too large",
    ),
    Case(limits.ETCD_MESSAGE, ENDLESS, endless_message, "8", _TOO_LONG, False),
    Case(limits.ETCD_MESSAGE_FIELDS, LARGE, http(watch_filters), "2", limits.ETCD_MESSAGE_FIELDS.too_large),
    Case(limits.ETCD_MESSAGE_FIELDS, DEEP, http(nested_message), "13", "nested more than 100"),
    Case(
        limits.ETCD_JSON_BODY,
        LARGE,
        http(lambda n: Http("POST", "/v3/kv/put", b" " * n, is_etcd=True)),
        "429",
        _TOO_LONG,
    ),
    Case(limits.ETCD_JSON_BODY, ENDLESS, endless(Http("POST", "/v3/kv/put", is_etcd=True)), "429", _TOO_LONG, False),
    Case(
        limits.ETCD_JSON_OBJECTS,
        LARGE,
        document("POST", "/v3/kv/put", lambda n: {"a": [{}] * (n - 1)}),
        "400",
        "more than 32768 messages",
    ),
    Case(
        limits.ETCD_JSON_VALUES,
        LARGE,
        document("POST", "/v3/kv/put", lambda n: {"a": [0] * (n - 1)}),
        "400",
        limits.ETCD_JSON_VALUES.too_large,
    ),
    Case(
        limits.ETCD_JSON_ITEMS,
        LARGE,
        document("POST", "/v3/kv/txn", lambda n: {"compare": [{}] * n}),
        "400",
        "more than 4096 items",
    ),
    Case(limits.ETCD_JSON_ITEMS, DEEP, document("POST", "/v3/kv/txn", nested_transaction), "400", "100 messages deep"),
    Case(limits.ETCD_TRANSACTION_PARTS, LARGE, http(transaction_parts), "3", _TOO_MANY_OPERATIONS),
    Case(limits.ETCD_WATCHES, LARGE, watches, "canceled", "watches on one stream"),
    Case(limits.AGENT_SERVICES, LARGE, registry(services), "busy", "4096 services, which is its limit"),
    Case(limits.AGENT_CHECKS, LARGE, registry(checks), "busy", "16384 checks, which is its limit"),
    Case(limits.AGENT_HOLDERS, LARGE, registry(lambda n: holders("a", n)), "busy", "held by 16384 processes"),
    Case(limits.SERVICE_HOLDERS, LARGE, registry(lambda n: holders("b", n)), "busy", "held by 1024 processes"),
    Case(
        limits.SERVICE_CHECKS,
        LARGE,
        document("PUT", SERVICE, lambda n: {"Name": "a", "Checks": [{"TTL": "1h"}] * n}),
        "400",
        "more than 64 checks",
    ),
    Case(
        limits.CHECK_CONDITION,
        LARGE,
        document(
            "PUT",
            SERVICE,
            lambda n: {"Name": "a", "Check": {"HTTP": "http://127.0.0.1:0/", "Interval": "1h", "ExpectText": "x" * n}},
        ),
        "400",
        "Invalid check: expect_text",
    ),
)


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.limit.subject}, {case.limit.amount}, {case.excess}")
async def test_input_beyond_the_limit_is_refused(case: Case) -> None:
    size = case.limit.depth if case.excess == DEEP else case.limit.size
    async with probe() as agent:
        with memory_cap(64 << 20):
            outcome = await case.send(agent, size + 1)
        assert (outcome.status, case.text in outcome.text) == (case.status, True), outcome
        if case.fits_at_limit:
            outcome = await case.send(agent, size)
            assert outcome.status
            assert outcome.status != case.status or case.text not in outcome.text, outcome
