"""Metrics and service discovery for Prometheus."""

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator
from typing import cast

import pytest

from coordd.messages.command import LockAcquire
from coordd_agent.consul import metrics
from coordd_agent.consul.caller import Caller
from coordd_agent.httpserver.reply import Reply
from coordd_agent.httpserver.request import Incoming
from coordd_agent.metrics.exposition import exposition
from tests.unit.agent.consul.prometheus import samples
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cases import for_each

SAMPLES = {
    ("coordd_agent_services", ()): 2.0,
    ("coordd_agent_uptime_seconds", ()): 1.5,
    ("coordd_agent_acl_enabled", ()): 0.0,
    ("coordd_agent_dns_built_total", ()): 7.0,
    ("coordd_agent_info", (("dns_address", "127.0.0.1:8600"), ("node", "here"))): 1.0,
}


async def test_agent_metrics(consul: ConsulApi) -> None:
    for path in ("/metrics", "/v1/agent/metrics?format=prometheus"):
        response = await consul.get(path)
        assert response.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
        assert {key: value for key, value in samples(response.text).items() if "_api_" not in key[0]} == SAMPLES
    shown = (await consul.get("/v1/agent/metrics")).json
    assert {"Name": "coordd.agent.services", "Value": 2.0, "Labels": {}} in shown["Gauges"]
    assert shown["Counters"][0]["Name"] == "coordd.agent.dns_built"


@for_each(
    ("accept", "kind"),
    [
        ("application/openmetrics-text; version=0.0.1,text/plain;version=0.0.4;q=0.5,*/*;q=0.1", "text/plain"),
        ("text/html, text/plain ; Version=0.4.0", "text/plain"),
        ("text/plain", "application/json"),
        ("*/*", "application/json"),
        (";;,,", "application/json"),
    ],
)
async def test_accept_header_selects_the_prometheus_format(consul: ConsulApi, accept: str, kind: str) -> None:
    response = await consul.get("/v1/agent/metrics", accept=accept)
    assert response.headers["content-type"].startswith(kind)


async def test_metrics_stream_repeats(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "STREAM_S", 0.001)
    reply = consul.application.answer(Incoming("GET", b"/v1/agent/metrics/stream", b""))
    assert not isinstance(reply, Reply)
    async with contextlib.aclosing(cast(AsyncGenerator[bytes], (await reply).body)) as summaries:
        for _ in range(2):
            summary = await asyncio.wait_for(anext(summaries), 30)
            assert json.loads(summary)["Gauges"][0] == {"Name": "coordd.agent.services", "Value": 2.0, "Labels": {}}


async def test_metrics_of_several_servers_have_a_name_label() -> None:
    text = exposition("coordd", {"here": {"term": 3, "role": "leader"}, "s2": {"term": 4}}, label="name").decode()
    values = samples(text)
    assert values["coordd_term", (("name", "s2"),)] == 4.0
    assert values["coordd_info", (("name", "here"), ("role", "leader"))] == 1.0


async def test_metric_names_use_base_units() -> None:
    metrics = {
        "tick_late_ms_max": 250.0,
        "oldest_entry_age_s": 3,
        "fsync_ms": -1,
        "state_digest": "ab",
        "role": "leader",
    }
    values = samples(exposition("coordd", {"": metrics}).decode())
    assert values.pop(("coordd_fsync_seconds", ())) != 0  # NaN
    assert values == {
        ("coordd_tick_late_max_seconds", ()): 0.25,
        ("coordd_oldest_entry_age_seconds", ()): 3.0,
        ("coordd_info", (("role", "leader"),)): 1.0,
    }


async def test_server_metrics(consul: ConsulApi) -> None:
    values = samples((await consul.get("/metrics/servers")).text)
    assert (values["coordd_term", (("name", "here"),)], values["coordd_up", (("name", "here"),)]) == (
        consul.cluster.state.term,
        1.0,
    )


async def test_keys_sessions_and_locks_are_counted(consul: ConsulApi) -> None:
    sessions = [await consul.session() for _ in range(2)]
    await consul.cluster.apply(LockAcquire("lock", sessions[0]))
    before = consul.cluster.server.machine.row_counts["kv"]
    for key in "abcd":
        await consul.put(f"/v1/kv/{key}")
    await consul.ask("DELETE", "/v1/kv/d")
    values = samples((await consul.get("/metrics/servers")).text)
    counts = [values[f"coordd_{name}", (("name", "here"),)] for name in ("keys", "sessions", "locks")]
    assert counts == [before + 3, 2, 1]


async def test_unresponsive_server_does_not_delay_metrics(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "SERVER_S", 0.01)
    consul.cluster.server.pause()
    assert samples((await consul.get("/metrics/servers")).text)["coordd_up", (("name", "here"),)] == 0.0


async def test_missing_permission_is_not_reported_as_servers_down(consul: ConsulApi) -> None:
    await consul.cluster.enable_acls()
    assert (await consul.get("/metrics/servers")).status == 403


async def test_http_sd_lists_targets_with_consul_labels(consul: ConsulApi) -> None:
    web = {"Service": "web", "Port": 80, "Tags": ["a", "b"], "Meta": {"path-x": "/m"}}
    node = {"Node": "n1", "Address": "2001:db8::1", "NodeMeta": {"rack": "1"}}
    await consul.put("/v1/catalog/register", {**node, "Service": web, "Check": {"CheckID": "c", "Status": "warning"}})
    await consul.put("/v1/catalog/register", {**node, "Service": {"Service": "portless"}})
    (target,) = (await consul.get("/v1/coordd/http_sd")).json
    assert target["targets"] == ["[2001:db8::1]:80"]
    labels = target["labels"]
    assert all(isinstance(value, str) for value in labels.values())
    assert labels["__meta_consul_tags"] == ",a,b,"
    assert labels["__meta_consul_health"] == "warning"
    assert labels["__meta_consul_service_metadata_path_x"] == "/m"
    await consul.put("/v1/catalog/register", {**node, "Service": {"Service": "web", "Port": 80}})
    await consul.put(
        "/v1/catalog/register",
        {**node, "Check": {"CheckID": "_service_maintenance:web", "ServiceID": "web", "Status": "critical"}},
    )
    (target,) = (await consul.get("/v1/coordd/http_sd")).json
    assert target["labels"]["__meta_consul_tags"] == ",,"
    assert target["labels"]["__meta_consul_health"] == "maintenance"
    await consul.put("/v1/catalog/register", {**node, "Service": {"Service": "WEB", "ID": "other"}})
    assert len((await consul.get("/v1/coordd/http_sd?service=web&service=Web")).json) == 1
    for query, count in (("service=web", 1), ("service=db", 0), ("tag=c", 0), ("node-meta=rack:1", 1)):
        assert len((await consul.get(f"/v1/coordd/http_sd?{query}")).json) == count


async def test_http_sd_does_not_read_each_of_many_unknown_services(
    consul: ConsulApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("Web", "db"):
        await consul.put(
            "/v1/catalog/register", {"Node": "n1", "Address": "a", "Service": {"Service": name, "Port": 80}}
        )
    url = "/v1/coordd/http_sd?service=wEB&service=db"
    targets = (await consul.get(url)).json
    queries, read = [], Caller.read
    monkeypatch.setattr(Caller, "read", lambda caller, query: queries.append(query) or read(caller, query))
    assert (
        await consul.get(url + "&service=db" * 50 + "".join(f"&service=a{at}" for at in range(200)))
    ).json == targets
    assert (len(targets), len(queries)) == (2, 3)


async def test_fractional_counter_has_an_integer_count(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consul.agent, "metrics", lambda: {"process_cpu_seconds": 1.283})
    (counter,) = (await consul.get("/v1/agent/metrics")).json["Counters"]
    assert (repr(counter["Count"]), counter["Sum"]) == ("1", 1.283)
