"""Tests that real servers and agents survive malformed requests on every listener, with and without a token.

`tests/unit/server/requests/test_every_request.py` and `tests/unit/agent/consul/test_every_endpoint.py` check the
responses. No request here makes a program connect to an address.
"""

import contextlib
import random
import socket
import urllib.error
import urllib.request
from collections.abc import Iterator
from hashlib import sha256
from typing import Any, get_args
from urllib.parse import quote, urlencode

import msgspec
import pytest
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st

from coordd.client import request_types
from coordd.errors import CoorddError
from coordd.messages import client as wire
from coordd.messages import local
from coordd.messages.command import AclBootstrap, Command, RaiseFeatureLevel, encode
from coordd_agent.consul.routes import ENDPOINTS
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster, request_once
from tests.support.edge_cases import STRINGS, of_type
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.agent.consul.random_bodies import ENDLESS, body_for

ROOT = "a secret of management"
CHANGES_MEMBERS = (
    wire.AddServerRequest,
    wire.PromoteServerRequest,
    wire.MoveServerRequest,
    wire.ChangeKeyRequest,
    wire.RemoveServersRequest,
    wire.TransferRequest,
)
COMMANDS = st.one_of(*(of_type(kind) for kind in get_args(Command) if kind is not RaiseFeatureLevel))
REQUESTS = st.one_of(
    COMMANDS.map(lambda command: wire.Write(msgspec.Raw(encode(command)))),
    *(of_type(kind) for kind in get_args(wire.Body) if kind not in (wire.Write, *CHANGES_MEMBERS)),
)
LOCAL = st.one_of(
    *(of_type(kind) for kind in get_args(local.LocalBody) if kind not in (local.RegisterService, local.Leave))
)
"""`Leave` is excluded because it stops the agent."""
ADDRESSED = ("register", "/agent/join", "/agent/leave", "/agent/force-leave", "/raft/", "/agent/check", "/snapshot")


def over_http(agent: AgentProcess, rng: random.Random, strings: list[str], token: str) -> None:
    endpoint = rng.choice([row for row in ENDPOINTS if not any(part in row.path for part in (*ADDRESSED, *ENDLESS))])
    parts = endpoint.path.replace("}", "{").split("{")
    path = "".join(quote(rng.choice(strings), safe="") if number % 2 else part for number, part in enumerate(parts))
    http_status(
        agent,
        endpoint.method,
        f"{path}?{urlencode({'filter': rng.choice(strings)})}",
        body_for(endpoint, rng),
        token,
    )


def http_status(agent: AgentProcess, method: str, target: str, body: bytes | None = None, token: str = ROOT) -> int:
    headers = {"X-Consul-Token": token} if token else {}
    request = urllib.request.Request(agent.http + target, body, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as reply:
            return int(reply.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def over_dns(agent: AgentProcess, packet: bytes) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.sendto(packet, ("127.0.0.1", agent.dns_port))


@pytest.fixture
def agent(cluster: ServerCluster) -> Iterator[AgentProcess]:
    agent = AgentProcess(cluster, "here")
    file = agent.directory / "agent.toml"
    file.write_text(file.read_text().replace("[http]\n", "[http]\nui = true\n"))
    agent.start()
    yield agent
    agent.kill()


def test_programs_survive_malformed_requests_on_every_listener(cluster: ServerCluster, agent: AgentProcess) -> None:
    processes = (*cluster.servers, agent)
    with cluster.client() as client:
        client.ask(request_types.write(AclBootstrap("root", sha256(ROOT.encode()).digest())))

    @seed(7)
    @settings(suppress_health_check=list(HealthCheck), database=None, phases=[Phase.generate])
    @given(
        body=REQUESTS,
        own=LOCAL,
        packet=st.binary(max_size=80),
        texts=st.lists(STRINGS, min_size=3, max_size=3),
        rng=st.randoms(use_true_random=False),
        token=st.sampled_from([ROOT, "", "unknown"]),
    )
    def send_to_every_listener(
        body: Any, own: Any, packet: bytes, texts: list[str], rng: random.Random, token: str
    ) -> None:
        request_once(rng.choice(cluster.servers), body, token, timeout=0.2)
        for request in (body, own):
            with contextlib.suppress(CoorddError):
                agent.ask(request, timeout=1.0)  # some requests get no reply
        over_http(agent, rng, texts, token)
        http_status(agent, "GET", f"/ui/{quote(texts[0], safe='')}", token=token)
        over_dns(agent, packet)
        assert all(process.running for process in processes)

    send_to_every_listener()
    for server in cluster.servers:
        reply = wait_for(
            lambda server=server: request_once(server, wire.ServersRequest(), "", 5), f"an answer of {server.name}"
        )
        assert isinstance(reply, wire.Servers)
    wait_for(lambda: http_status(agent, "GET", "/v1/status/leader") == 200, "an answer of the agent")
    for process in processes:
        assert process.running
        assert "request failed" not in process.log
