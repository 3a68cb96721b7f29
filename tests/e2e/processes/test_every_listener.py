"""Odd requests of every kind through every door of real programs, with rights and without: all of them live, and answer.

What the servers and the agent make of each is judged where it costs less: `tests/unit/server/requests/test_every_request.py` and
`tests/unit/agent/consul/test_every_endpoint.py`. Nothing is sent here that would have a program connect to an address.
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
from tests.e2e.agents import AgentProcess
from tests.e2e.cluster import ServerCluster, ask_once
from tests.support.odd import STRINGS, of_type
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.agent.consul.test_every_endpoint import ENDLESS, body_for

ROOT = "a secret of management"
CHANGES_MEMBERS = (
    wire.AddServerRequest,
    wire.MoveServerRequest,
    wire.ChangeKeyRequest,
    wire.RemoveServersRequest,
    wire.TransferRequest,
)
COMMANDS = st.one_of(*(of_type(kind) for kind in get_args(Command) if kind is not RaiseFeatureLevel))
REQUESTS = st.one_of(
    COMMANDS.map(lambda one: wire.Write(msgspec.Raw(encode(one)))),
    *(of_type(kind) for kind in get_args(wire.Body) if kind not in (wire.Write, *CHANGES_MEMBERS)),
)
LOCAL = st.one_of(
    *(of_type(kind) for kind in get_args(local.LocalBody) if kind not in (local.RegisterService, local.Leave))
)
"""`Leave` ends the agent, as it should."""
ADDRESSED = ("register", "/agent/join", "/agent/leave", "/agent/force-leave", "/raft/", "/agent/check", "/snapshot")


def over_http(agent: AgentProcess, rng: random.Random, strings: list[str], token: str) -> None:
    endpoint = rng.choice([one for one in ENDPOINTS if not any(part in one.path for part in (*ADDRESSED, *ENDLESS))])
    parts = endpoint.path.replace("}", "{").split("{")
    path = "".join(quote(rng.choice(strings), safe="") if number % 2 else part for number, part in enumerate(parts))
    ask(
        agent,
        endpoint.method,
        f"{path}?{urlencode({'filter': rng.choice(strings)})}",
        body_for(endpoint, rng),
        token,
    )


def ask(agent: AgentProcess, method: str, target: str, body: bytes | None = None, token: str = ROOT) -> int:
    headers = {"X-Consul-Token": token} if token else {}
    request = urllib.request.Request(agent.http + target, body, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as reply:
            return int(reply.status)
    except urllib.error.HTTPError as error:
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


def test_all_programs_live_and_answer(cluster: ServerCluster, agent: AgentProcess) -> None:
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
    def through_every_door(
        body: Any, own: Any, packet: bytes, texts: list[str], rng: random.Random, token: str
    ) -> None:
        ask_once(rng.choice(cluster.servers), body, token, timeout=0.2)
        for one in (body, own):
            with contextlib.suppress(CoorddError):
                agent.ask(one, timeout=1.0)  # some have no answer
        over_http(agent, rng, texts, token)
        ask(agent, "GET", f"/ui/{quote(texts[0], safe='')}", token=token)
        over_dns(agent, packet)
        assert all(one.running for one in processes)

    through_every_door()
    for server in cluster.servers:
        found = wait_for(lambda one=server: ask_once(one, wire.ServersRequest(), "", 5), f"an answer of {server.name}")
        assert isinstance(found, wire.Servers)
    wait_for(lambda: ask(agent, "GET", "/v1/status/leader") == 200, "an answer of the agent")
    for one in processes:
        assert one.running
        assert "request failed" not in one.log
