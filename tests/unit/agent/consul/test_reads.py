"""Behaviour common to all HTTP reads: blocking, consistency modes, caching and response encoding."""

import asyncio
import gzip
import json
import threading
from collections.abc import Callable
from functools import cache

import pytest

from coordd.expressions import filters as expressions
from coordd.expressions.parser import parse
from coordd.expressions.schema import Shape, Test
from coordd.messages.client import Read
from coordd.messages.command import KvDelete, KvPut
from coordd_agent.consul import caller as caller_module
from coordd_agent.httpserver.request import Incoming
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi, Response
from tests.unit.agent.support.cases import for_each


def ask(consul: ConsulApi, target: str) -> asyncio.Task[Response]:
    return asyncio.ensure_future(consul.get(target))


async def settled(consul: ConsulApi, count: int = 1) -> None:
    await eventually(lambda: len(consul.cluster.proxy.subscriptions) == count)
    for _ in range(10):
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("first", "target", "neighbour", "own"),
    [
        (KvPut("a", b"1"), "/v1/kv/a", KvPut("b", b""), KvPut("a", b"2")),
        (None, "/v1/kv/missing", KvPut("missing2", b""), KvPut("missing", b"2")),
        (KvPut("a", b"1"), "/v1/kv/a", KvPut("a/b", b""), KvDelete("a")),
        (None, "/v1/kv/empty/?recurse", KvPut("empty", b""), KvPut("empty/x", b"2")),
        (KvPut("p/a", b"1"), "/v1/kv/p/?keys", KvPut("q/a", b""), KvDelete("p/a")),
    ],
)
async def test_change_wakes_only_its_own_waiters(
    consul: ConsulApi, first: KvPut | None, target: str, neighbour: KvPut, own: KvPut | KvDelete
) -> None:
    if first is not None:
        await consul.cluster.apply(first)
    before = await consul.get(target)
    joint = "&" if "?" in target else "?"
    waiting = ask(consul, f"{target}{joint}index={before.index}&wait=1m")
    await settled(consul)
    await consul.cluster.apply(neighbour)
    for _ in range(10):
        await asyncio.sleep(0)
    assert not waiting.done()
    await consul.cluster.apply(own)
    after = await asyncio.wait_for(waiting, 30)
    assert after.index == consul.cluster.state.index > before.index


async def test_identical_write_wakes_no_waiter(consul: ConsulApi) -> None:
    await consul.cluster.apply(KvPut("a", b"1"))
    waiting = ask(consul, f"/v1/kv/a?index={consul.cluster.state.index}&wait=1m")
    await settled(consul)
    await consul.cluster.apply(KvPut("a", b"1"))
    for _ in range(10):
        await asyncio.sleep(0)
    assert not waiting.done()
    waiting.cancel()


async def test_blocking_query_times_out_with_the_real_index(consul: ConsulApi) -> None:
    await consul.cluster.apply(KvPut("a", b"1"))
    response = await asyncio.wait_for(consul.get("/v1/kv/a?index=99999&wait=10ms"), 30)
    assert response.index == consul.cluster.state.index


async def test_wait_is_capped_and_jittered(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    reads: list[Read] = []
    ask_really = consul.requests.ask

    async def note(body: Read, token: str, budget_s: float) -> object:
        reads.append(body)
        return await ask_really(Read(body.query), token, budget_s)

    monkeypatch.setattr(consul.requests, "ask", note)
    for wait in ("0s", "1s", *["99h"] * 5):
        await consul.get(f"/v1/kv/a?index=5&wait={wait}")
    longest = [body.wait_ms for body in reads]
    assert all(600_000 <= wait <= 600_000 * (1 + caller_module.JITTER) for wait in longest[2:])
    assert len(set(longest[2:])) > 1
    assert 300_000 <= longest[0] <= 300_000 * (1 + caller_module.JITTER)
    assert 1_000 <= longest[1] < 1_100


@for_each("target", ["/v1/kv/a", "/v1/kv/a?recurse", "/v1/session/list"])
async def test_index_is_never_0(consul: ConsulApi, target: str) -> None:
    assert (await consul.get(target)).index >= 1


@pytest.mark.parametrize(
    ("parameters", "consistency", "shown"),
    [("", "default", "leader"), ("stale", "stale", "stale"), ("consistent", "consistent", "consistent")],
)
async def test_consistency_mode_is_forwarded(consul: ConsulApi, parameters: str, consistency: str, shown: str) -> None:
    response = await consul.get(f"/v1/kv/a?{parameters}")
    assert response.headers["x-consul-effective-consistency"] == shown
    assert [body.consistency for body in consul.cluster.proxy.bodies if isinstance(body, Read)] == [consistency]


async def test_max_stale_is_forwarded(consul: ConsulApi) -> None:
    await consul.get("/v1/kv/a?max_stale=1500ms")
    assert [body.max_stale_ms for body in consul.cluster.proxy.bodies if isinstance(body, Read)] == [1500]


@for_each(
    ("target", "headers", "text"),
    [
        ("/v1/kv/a?index=x", {}, "Invalid index"),
        ("/v1/kv/a?index=" + "9" * 5000, {}, "Invalid index"),
        ("/v1/kv/a?index=-1", {}, "Invalid index"),
        (f"/v1/kv/a?index={1 << 64}", {}, "Invalid index"),
        ("/v1/kv/a?wait=x", {}, "Invalid wait time"),
        ("/v1/kv/a?max_stale=x", {}, 'Invalid max_stale value "x"'),
        ("/v1/kv/a?stale&consistent", {}, "Cannot specify ?stale with ?consistent, conflicting semantics."),
        ("/v1/kv/a?cached&consistent", {}, "Cannot specify ?cached with ?consistent, conflicting semantics."),
        ("/v1/kv/a", {"Cache-Control": "max-age=x"}, "Invalid Cache-Control header."),
    ],
)
async def test_invalid_parameters_get_consuls_errors(
    consul: ConsulApi, target: str, headers: dict[str, str], text: str
) -> None:
    response = await consul.get(target, **headers)
    assert (response.status, response.text) == (400, text)


async def test_negative_wait_and_64_bit_index_are_accepted(consul: ConsulApi) -> None:
    for parameters in ("wait=-1s&max_stale=-1s", f"index={(1 << 64) - 1}&wait=1ms"):
        assert (await consul.get(f"/v1/catalog/nodes?{parameters}")).status == 200


async def test_namespace_is_refused_on_namespaced_endpoints(consul: ConsulApi) -> None:
    assert (await consul.get("/v1/kv/a")).status == 404
    for target, headers in (("/v1/kv/a?ns=team", {}), ("/v1/kv/a", {"X-Consul-Namespace": "team"})):
        response = await consul.get(target, **headers)
        assert (response.status, response.text[-45:]) == (400, " - Namespaces are a Consul Enterprise feature")
    assert (await consul.get("/v1/catalog/gateway-services/x?ns=team")).status == 400
    for path in ("/v1/catalog/register", "/v1/catalog/deregister"):
        assert (await consul.put(f"{path}?ns=team", {"Node": "x", "Address": "1"})).status == 400
    assert (await consul.get("/v1/kv/a?ns=")).status == 404
    assert (await consul.get("/v1/catalog/nodes?ns=team")).status == 200


async def test_conflicting_flags_are_listed_in_order(consul: ConsulApi) -> None:
    response = await consul.put("/v1/kv/a?cas=1&acquire=s&flags=2", "")
    assert (response.status, response.text) == (400, "Conflicting flags: acquire=s&cas=1&flags=2")


async def test_cached_read_works_without_servers(consul: ConsulApi) -> None:
    services = "/v1/catalog/service/web"
    first, second = await consul.get(f"{services}?cached"), await consul.get(f"{services}?cached")
    assert [response.headers["x-cache"] for response in (first, second)] == ["MISS", "HIT"]
    assert (first.headers.get("age"), second.headers["age"]) == (None, "0")
    assert first.json == second.json
    assert not consul.cluster.proxy.bodies
    await consul.cluster.disconnect()
    assert (await consul.get(f"{services}?cached")).json == first.json
    assert (await consul.get(services)).status == 500


@pytest.mark.parametrize("target", ["/v1/kv/a", "/v1/kv/?keys", "/v1/session/list", "/v1/session/node/here"])
async def test_keys_and_sessions_are_never_cached(consul: ConsulApi, target: str) -> None:
    for _ in range(2):
        response = await consul.get(target + ("&" if "?" in target else "?") + "cached")
        assert "x-cache" not in response.headers
    assert len(consul.cluster.proxy.bodies) == 2


@pytest.mark.parametrize("other", [{"Cache-Control": "must-revalidate"}, {"X-Consul-Token": "another"}])
async def test_cache_misses_for_another_token_or_must_revalidate(consul: ConsulApi, other: dict[str, str]) -> None:
    await consul.get("/v1/catalog/services?cached")
    assert (await consul.get("/v1/catalog/services?cached", **other)).headers["x-cache"] == "MISS"


async def test_response_supports_pretty_and_gzip(consul: ConsulApi) -> None:
    for number in range(50):
        consul.cluster.state.done(KvPut(f"k{number}", b"value"))
    plain = await consul.get("/v1/kv/?recurse")
    pretty = await consul.get("/v1/kv/?recurse&pretty")
    packed = await consul.get("/v1/kv/?recurse", **{"Accept-Encoding": "gzip, br"})
    assert pretty.text == json.dumps(plain.json, indent=4) + "\n"
    assert packed.headers["content-encoding"] == "gzip"
    assert gzip.decompress(packed.body) == plain.body
    for refused in ("gzip;q=0", "br, gzip; q=0.0, deflate", "gzipped"):
        response = await consul.get("/v1/kv/?recurse", **{"Accept-Encoding": refused})
        assert "content-encoding" not in response.headers


async def test_path_reports_its_allowed_methods(consul: ConsulApi) -> None:
    response = await consul.ask("OPTIONS", "/v1/kv/a")
    assert (response.status, response.headers["allow"], response.body) == (200, "OPTIONS,GET,PUT,DELETE", b"")
    assert (await consul.ask("OPTIONS", "/v1/query/x/execute")).json == {}
    response = await consul.ask("POST", "/v1/kv/a")
    assert (response.status, response.headers["allow"], response.text) == (
        405,
        "OPTIONS,GET,PUT,DELETE",
        "method POST not allowed",
    )


@pytest.mark.usefixtures("real_io")
async def test_filter_parser_is_loaded_in_a_thread(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    """Loading takes 0.1 s, and would block DNS on the same event loop."""
    threads = []

    def parser() -> Callable[[str, Shape], tuple[Test, int]]:
        threads.append(threading.current_thread())
        return parse

    monkeypatch.setattr(expressions, "_parser", cache(parser))
    for _ in range(2):
        assert (await consul.get("/v1/catalog/nodes?filter=Node==a")).status == 200
    assert len(threads) == 1
    assert threads[0] is not threading.main_thread()


# --- general parameters ------------------------------------------------------------------------------------------------


BOTH = "Cannot specify ?stale with ?consistent, conflicting semantics."
SESSION_ID = "11111111-0000-0000-0000-000000000000"


@for_each(
    ("parameters", "text"),
    [
        ("wait=x&index=x&stale&consistent", BOTH),
        ("wait=x&max_stale=x&stale&consistent", 'Invalid max_stale value "x"'),
        ("wait=x&index=x", "Invalid Cache-Control header."),
    ],
)
async def test_first_error_is_reported(consul: ConsulApi, parameters: str, text: str) -> None:
    response = await consul.get(f"/v1/catalog/nodes?{parameters}", **{"Cache-Control": "max-age=x"})
    assert (response.status, response.text) == (400, text)


@for_each("age", ["0", "0s", "-5s"])
async def test_missing_max_age_does_not_allow_a_stale_answer(consul: ConsulApi, age: str) -> None:
    response = await consul.get(f"/v1/catalog/nodes?max_stale={age}&consistent")
    assert response.headers["x-consul-effective-consistency"] == "consistent"


@for_each(
    ("header", "status"),
    [
        ("no-cache", 200),
        ("max-age", 200),
        ("max-age=-5, stale-if-error=+30", 200),
        ("public, max-age=", 400),
        ("stale-if-error=1s", 400),
        (f"max-age={1 << 63}", 400),
    ],
)
async def test_cache_control_header_is_validated(consul: ConsulApi, header: str, status: int) -> None:
    assert (await consul.get("/v1/catalog/nodes", **{"Cache-Control": header})).status == status


@pytest.mark.parametrize(
    ("query", "headers", "token"),
    [
        ("token=a", {"x-consul-token": "b"}, "a"),
        ("token=", {"x-consul-token": "b", "authorization": "Bearer c"}, "b"),
        ("", {"authorization": "bearer  c d"}, "c"),
        ("", {"authorization": "Bearer "}, ""),
        ("", {"authorization": "Basic c"}, ""),
    ],
)
async def test_token_sources_have_consuls_precedence(query: str, headers: dict[str, str], token: str) -> None:
    assert Incoming("GET", b"/", query.encode(), headers).token == token


async def test_first_value_of_a_repeated_parameter_wins_even_if_empty(consul: ConsulApi) -> None:
    assert (await consul.get("/v1/catalog/nodes?index=&index=x&wait=&wait=x")).status == 200


async def test_query_string_that_cannot_be_decoded_is_refused(consul: ConsulApi) -> None:
    for method in ("GET", "OPTIONS", "DELETE"):
        response = await consul.ask(method, "/v1/catalog/nodes?filter=%zz")
        assert (response.status, response.body) == (500, b"")


@for_each(
    ("method", "path"),
    [
        ("PUT", "/v1/kv/a"),
        ("DELETE", "/v1/kv/a"),
        ("PUT", f"/v1/session/renew/{SESSION_ID}"),
        ("GET", "/v1/status/leader"),
        ("GET", "/v1/status/peers"),
        ("GET", "/v1/operator/raft/configuration"),
        ("GET", "/v1/operator/autopilot/health"),
    ],
)
async def test_writes_and_status_endpoints_validate_query_options(consul: ConsulApi, method: str, path: str) -> None:
    for parameters, status, text in (
        ("index=x", 400, "Invalid index"),
        ("stale&consistent", 400, BOTH),
        ("dc=unknown", 500, "No path to datacenter"),
    ):
        response = await consul.ask(method, f"{path}?{parameters}")
        assert (response.status, response.text) == (status, text)
        assert "x-consul-knownleader" not in response.headers


@for_each("path", ["/v1/coordinate/datacenters", "/v1/agent/self", "/v1/catalog/datacenters"])
async def test_local_endpoints_ignore_dc_and_index(consul: ConsulApi, path: str) -> None:
    assert (await consul.get(f"{path}?dc=unknown&index=x")).status == 200


async def test_datacenters_are_listed_despite_invalid_parameters(consul: ConsulApi) -> None:
    response = await consul.get("/v1/catalog/datacenters?stale&consistent", **{"Cache-Control": "max-age=x"})
    assert (response.status, response.text) == (400, f'{BOTH}Invalid Cache-Control header.["dc1"]')
    assert (await consul.get("/v1/catalog/datacenters?max_stale=x")).text == 'Invalid max_stale value "x"["dc1"]'


async def test_agent_service_endpoint_validates_only_blocking_parameters(consul: ConsulApi) -> None:
    assert (await consul.put("/v1/agent/service/register", {"Name": "web"})).status == 200
    assert (await consul.get("/v1/agent/service/web?wait=x")).text == "Invalid wait time"
    assert (await consul.get("/v1/agent/service/web?index=x")).text == "Invalid index"
    assert (await consul.get("/v1/agent/service/web?stale&consistent")).status == 200


async def test_leading_zeros_do_not_change_a_number(consul: ConsulApi) -> None:
    zeros = "0" * 5000
    assert (await consul.put(f"/v1/kv/padded?cas={zeros}7", b"1")).json is False
    assert (await consul.put(f"/v1/kv/padded?cas={zeros}&flags={zeros}7", b"1")).json is True
    assert (await consul.get(f"/v1/kv/padded?index={zeros}1")).json[0]["Flags"] == 7
    for name in ("index", "flags"):
        method = "GET" if name == "index" else "PUT"
        assert (await consul.ask(method, f"/v1/kv/padded?{name}={zeros}{1 << 64}")).status == 400


async def test_head_of_the_web_ui_and_readiness_is_answered_as_get(consul: ConsulApi) -> None:
    for path in ("/", "/ui/", "/v1/coordd/ready"):
        assert (await consul.ask("HEAD", path)).status == (await consul.get(path)).status
    assert (await consul.ask("HEAD", "/v1/kv/a")).status == 405
