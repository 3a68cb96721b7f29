"""Protection against cross-origin requests, DNS rebinding, header injection and malformed input."""

import re

import pytest

from coordd.messages.command import KvPut
from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.dns.names import names_of_node
from coordd_agent.httpserver.cross_origin import CrossOriginGuard
from coordd_agent.httpserver.reply import REASON, Reply
from tests.unit.agent.consul.served import ConsulApi

NAMES = ("agent.example.com", "*.consul")
ID = "11111111-2222-3333-4444-555555555555"


@pytest.mark.parametrize(
    ("host", "known"),
    [
        ("", True),
        ("127.0.0.1:8500", True),
        ("[::1]:8500", True),
        ("10.0.0.1", True),
        ("localhost:8500", True),
        ("consul:8500", True),
        ("Agent.Example.com:8500", True),
        ("consul.service.consul:8500", True),
        ("evil.example.com", False),
        ("example.com:8500", False),
        ("127.0.0.1.evil.example", False),
        ("notconsul.evil.consul.example:8500", False),
    ],
)
def test_host_header_must_name_this_agent(host: str, known: bool) -> None:
    assert (CrossOriginGuard(NAMES).rejection_reason({"host": host} if host else {}) == "") is known


@pytest.mark.parametrize(
    ("host", "known"),
    [
        ("h1.node.consul:8500", True),
        ("H1.Node.DC1.consul.:8500", True),
        ("h1.node.dc1.dc.coord", True),
        (f"{ID}.node.consul", True),
        ("0a000001.addr.dc1.consul", True),
        ("evil.service.consul:8500", False),
        ("consul.service.consul", False),
        ("h1.service.consul", False),
        ("h1.query.consul", False),
        ("h2.node.consul", False),
        ("evil.h1.node.consul", False),
        ("h1.node.dc2.consul", False),
        ("0a000002.addr.consul", False),
        ("consul.", True),
    ],
)
def test_host_header_in_the_cluster_domain_must_name_this_node(host: str, known: bool) -> None:
    own = names_of_node("h1", ID, "10.0.0.1", ("consul", "coord"), "dc1")
    assert (CrossOriginGuard(own).rejection_reason({"host": host}) == "") is known


@pytest.mark.parametrize(
    ("origin", "answered"),
    [
        ("http://127.0.0.1:8500", True),
        ("http://evil.example", False),
        ("http://127.0.0.1:9000", False),
        ("null", False),
    ],
)
def test_foreign_origin_is_refused(origin: str, answered: bool) -> None:
    assert (CrossOriginGuard(NAMES).rejection_reason({"host": "127.0.0.1:8500", "origin": origin}) == "") is answered


async def test_cross_origin_and_rebinding_requests_are_refused(consul: ConsulApi) -> None:
    response = await consul.ask("PUT", "/v1/kv/a", b"1", {"Origin": "http://evil.example"})
    assert response.status == 403
    assert (await consul.get("/v1/kv/a", Host="rebound.example")).status == 403
    assert (await consul.get("/v1/kv/a")).status == 404
    for method in ("GET", "OPTIONS"):
        response = await consul.ask(method, "/v1/kv/a", headers={"Origin": "http://127.0.0.1:8500"})
        assert not [name for name in response.headers if name.startswith("access-control")]


async def test_value_is_not_served_as_html(consul: ConsulApi) -> None:
    consul.cluster.state.done(KvPut("a", b"<script>alert(1)</script>"))
    response = await consul.get("/v1/kv/a?raw")
    assert response.headers["content-type"].startswith("text/plain")
    assert response.headers["x-content-type-options"] == "nosniff"
    assert response.headers["content-security-policy"] == "sandbox"


BODIES = {
    "deep lists": b"[" * 50_000 + b"]" * 50_000,
    "deep maps": b'{"a":' * 50_000 + b"1" + b"}" * 50_000,
    "huge number": b'{"TTL": ' + b"9" * 10_000 + b"}",
    "huge exponent": b'[{"KV": {"Verb": "set", "Key": "a", "Flags": 1e999999999}}]',
    "negative": b'{"LockDelay": -99999999999999999999999999}',
    "no UTF-8": b'{"Name": "\xff\xfe", "Node": "\xc3\x28"}',
    "NUL": b'{"Name": "a\x00b"}',
    "surrogate": b'{"Name": "\\ud800", "Node": "\\udfff"}',
    "nothing": b"",
    "null": b"null",
    "text": b'"text"',
    "many": b"[" + b"{}," * 10_000 + b"{}]",
    "cut off": b'{"Name": "a',
    "unknown": b'{"Nonsense": 1, "name": {"a": []}}',
}


PARAMETERS = {
    "huge index": "index=" + "9" * 400,
    "huge wait": "wait=" + "9" * 400 + "h",
    "huge numbers": f"flags={'9' * 400}&cas={'9' * 400}&limit=1e99",
    "NUL": "near=%00&acquire=%00&tag=%00&node=%00",
    "no UTF-8": "dc=%ff%fe&near=%ff&filter=%ff",
    "deep filter": "filter=" + "(" * 5_000,
    "many": "&".join(["a=b"] * 300),
    "long": "tag=" + "x" * 5_000,
    "broken": "%=%zz&&=&node-meta=:::",
}


NOT_TRIED = ("/v1/agent/leave", "/v1/snapshot", "/v1/agent/monitor", "/v1/agent/metrics/stream")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parameters", "body"),
    [*(("", body) for body in BODIES.values()), *((query, None) for query in PARAMETERS.values())],
    ids=[*BODIES, *PARAMETERS],
)
async def test_malformed_input_causes_no_internal_error(
    consul: ConsulApi, parameters: str, body: bytes | None, caplog: pytest.LogCaptureFixture
) -> None:
    """A case with a body goes to each PUT and POST endpoint, and one without to each GET endpoint."""
    for endpoint in ENDPOINTS:
        if endpoint.method in (("GET",) if body is None else ("PUT", "POST")) and endpoint.path not in NOT_TRIED:
            path = re.sub(r"\{.*?\}", "x", endpoint.path)
            response = await consul.ask(endpoint.method, f"{path}?{parameters}", body or b"")
            assert 200 <= response.status < 600, (path, response)
            assert b"internal error" not in re.sub(rb"# HELP .*", b"", response.body), (path, caplog.text[-3000:])


async def test_unsupported_consul_endpoint_gives_the_reason(consul: ConsulApi) -> None:
    response = await consul.get("/v1/connect/ca/roots")
    assert response.status == 404
    assert "service mesh" in response.text
    assert (await consul.get("/v1/nonsense")).text == ""


@pytest.mark.parametrize(
    ("value", "sent"),
    [
        ('on "a\x1b[2J\x07"', b'on "a\\x1b[2J\\x07"'),
        ("a\rb", b"a b"),
        ("a\r\nSet-Cookie: b", b"a Set-Cookie: b"),
        ("\0\x7f\x9b", b"\\x00\\x7f\\x9b"),
        ("caf\xe9  au lait", b"caf\xe9  au lait"),
    ],
)
def test_control_characters_in_header_values_are_escaped(value: str, sent: bytes) -> None:
    reply = Reply(403, b"", {REASON: value})
    for head in (reply.packed(), reply.head(close=False, chunked=True)):
        assert head.split(b"\r\n")[2] == REASON.encode() + b": " + sent
