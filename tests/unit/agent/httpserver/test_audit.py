"""The audit log of a whole agent: it has no secrets, and delays no reply."""

import asyncio
import json
import logging
import re
import uuid
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

from coordd.access.authorizer import Authorizer
from coordd.processes.audit_file import AuditSettings, close_all
from coordd_agent.consul.routes import ABSENT, ENDPOINTS
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.httpserver.audit import Audit, Audited
from coordd_agent.httpserver.request import Incoming
from tests.correctness.sim.agents import http
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.support.waiting import TIMEOUT_S, eventually
from tests.unit.agent.httpserver.echo import Echo

pytestmark = pytest.mark.slow

_SKIPPED = ("/v1/agent/leave", "/v1/agent/monitor", "/v1/snapshot", "/v1/acl/logout", "/v1/agent/metrics/stream")
"""Routes that stop the agent, never end, need threads or revoke the token."""
ROUTES = [
    *((endpoint.method, endpoint.path) for endpoint in ENDPOINTS if not endpoint.path.startswith(_SKIPPED)),
    *((method, path + "{id}") for path in ABSENT for method in ("GET", "PUT")),
]
PARAMETERS = ("dc", "name", "key", "prefix", "lock", "index", "wait", "cas", "filter", "ns", "near", "acquire")


class Api:
    def __init__(self, cluster: SimulatedCluster, host: SimulatedHost, file: Path) -> None:
        self.root, self._host, self._file = cluster.token, host, file

    async def send(self, token: str, method: str, target: str, body: object = None) -> http.Response:
        data = b"" if body is None else json.dumps(body).encode()
        listener = self._host.listeners["127.0.0.1:8500"]
        return await http.request(listener, method, target, data, {"X-Consul-Token": token}, "127.0.0.1")

    async def new_token(self, *policies: str) -> Any:
        body = {"Policies": [{"Name": name} for name in policies]}
        return (await self.send(self.root, "PUT", "/v1/acl/token", body)).json

    async def lines(self) -> list[str]:
        await asyncio.sleep(1)
        close_all()
        return self._file.read_text().splitlines()


@pytest.fixture
async def api(cluster: SimulatedCluster, tmp_path: Path) -> Api:
    await cluster.enable_acls()
    file = tmp_path / "audit.log"
    return Api(
        cluster, await cluster.start_agent(token=cluster.token, audit=AuditSettings(file=file, reads=True)), file
    )


def filled(template: str, value: str) -> str:
    return re.sub(r"\{.*?\}", value, template)


@pytest.mark.parametrize("caller", ["owner", "operator", "anonymous"])
async def test_no_route_logs_the_secret_of_a_token_in_use(
    api: Api, caplog: pytest.LogCaptureFixture, caller: str
) -> None:
    caplog.set_level(logging.DEBUG, "coordd_agent")
    secret = (await api.new_token("global-management"))["SecretID"]
    token = {"owner": secret, "operator": api.root, "anonymous": ""}[caller]
    for method, template in ROUTES:
        await api.send(secret, "GET", "/v1/agent/self")
        await api.send(token, method, filled(template, secret))
        path = filled(template, "a")
        await api.send(token, method, f"{path}?token={secret}")
        await api.send(token, method, f"{path}?{'&'.join(f'{name}={secret}' for name in PARAMETERS)}")
        await api.send(token, method, f"{path}?index={secret}&cas={secret}")
    lines = await api.lines()
    assert len(lines) >= 5 * len(ROUTES)
    assert [line for line in (*lines, *caplog.text.splitlines()) if secret in line] == []


@pytest.mark.parametrize("is_authorized", [False, True])
async def test_acl_routes_log_no_secret_that_the_agent_has_not_seen(api: Api, is_authorized: bool) -> None:
    token, secrets = api.root if is_authorized else "", []
    for method, template in ROUTES:
        is_blind_delete = method == "DELETE" and "/token/" not in template  # it succeeds with any id
        if template.startswith(("/v1/acl/", "/v1/agent/token/")) and not (is_authorized and is_blind_delete):
            secrets.append(secret := (await api.new_token())["SecretID"])
            for verb in (method, "OPTIONS"):
                await api.send(token, verb, filled(template, secret))
            await api.send(token, method, filled(template, secret).replace("/v1/", "/v1//"))
            await api.send(token, method, filled(template, secret), {"SecretID": secret, "AccessorID": secret})
    secrets += ["a secret of any form", str(uuid.uuid4())]
    await api.send(token, "PUT", "/v1/acl/destroy/a%20secret%20of%20any%20form")
    await api.send("", "GET", f"/v1/kv/a&token={secrets[-1]}")
    assert [line for line in await api.lines() if any(secret in line for secret in secrets)] == []


async def test_ids_and_keys_are_logged_in_full(api: Api) -> None:
    accessor, key = (await api.new_token())["AccessorID"], str(uuid.uuid4())
    requests = [
        (api.root, "GET", f"/v1/acl/token/{accessor}"),
        (api.root, "DELETE", f"/v1/acl/token/{accessor}"),
        (api.root, "PUT", f"/v1/kv/{key}"),
        (api.root, "PUT", f"/v1/kv/token={key}"),
        ("", "PUT", f"/v1/kv/{key}"),
        ("anonymous", "PUT", "/v1/kv/anonymous"),
    ]
    for request in requests:
        await api.send(*request)
    logged = [json.loads(line)["request"] for line in await api.lines()]
    assert logged[-len(requests) :] == [f"{method} {path}" for _, method, path in requests]


async def test_token_does_not_hide_a_key_without_access_control(cluster: SimulatedCluster, tmp_path: Path) -> None:
    file, key = tmp_path / "audit.log", str(uuid.uuid4())
    api = Api(cluster, await cluster.start_agent(audit=AuditSettings(file=file)), file)
    await api.send(key, "PUT", f"/v1/kv/{key}")
    assert json.loads((await api.lines())[-1])["targets"] == [{"op": "KvPut", "key": key}]


async def test_value_false_is_not_a_failed_condition(api: Api) -> None:
    await api.send(api.root, "PUT", "/v1/kv/a", False)
    assert (await api.send(api.root, "GET", "/v1/kv/a?raw")).text == "false"
    assert (await api.send(api.root, "PUT", "/v1/kv/a?cas=0")).text == "false"
    assert [json.loads(line)["outcome"] for line in (await api.lines())[-3:]] == ["done", "done", "refused"]


@pytest.mark.usefixtures("cluster")  # for virtual time
async def test_reply_does_not_wait_for_the_lookup_of_its_token() -> None:
    reachable, lines = asyncio.Event(), list[bytes]()

    async def authorizer(token: str) -> Authorizer:
        await reachable.wait()
        return Authorizer(accessor="ann")

    audit = Audit(lines.append, authorizer, lambda: "", reads=True)
    caller = Caller(
        Backend(cast(Any, None), cast(Any, Mock()), audit=audit), "uncached", method="etcdserverpb.KV/Range"
    )
    async with asyncio.timeout(TIMEOUT_S):
        await Audited(Echo(), audit).answer(Incoming("GET", b"/", b"", {"x-consul-token": "uncached"}))
        await caller.audit()
    reachable.set()
    await eventually(lambda: [json.loads(line)["accessor"] for line in lines] == ["ann", "ann"])
