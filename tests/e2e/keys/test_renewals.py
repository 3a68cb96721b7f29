"""Sessions of all three APIs are renewed through a real agent, even while versions are mixed."""

import hashlib
import json
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from coordd.client import Client
from coordd.messages.client import Renewed, RenewSession
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, CreateSession, Register
from coordd_agent.etcd.caller import KEEP_ALIVE
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.keys import session_of
from tests.support import released
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

LEASES = {number: 600 + number for number in range(1, 21)}
CONSUL_SESSION = "00000000-0000-4000-8000-000000000001"
RULES = '{"session_prefix": {"": "write"}, "node_prefix": {"": "write"}}'


def create_sessions(cluster: ServerCluster, token: str = "") -> None:
    with cluster.client(token=token) as client:
        client.write(Register("n1", "10.0.0.1"))
        client.write(CreateSession(CONSUL_SESSION, "n1", "job", 600_000, node_checks=()))
        for lease, ttl_s in LEASES.items():
            client.write(CreateSession(session_of(lease), "", "etcd", ttl_s * 1000, 0, "delete", ()))


def send(port: int, token: str, method: str, path: str, body: bytes = b"") -> Any:
    headers = {"X-Consul-Token": token} if path.startswith("v1") else {"Authorization": token}
    request = urllib.request.Request(f"http://127.0.0.1:{port}/{path}", body, headers, method=method)
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return json.load(response)


def assert_all_are_renewed(agent: AgentProcess, etcd_port: int, token: str = "") -> None:
    leases = [*LEASES, 99] * 3
    with grpc.insecure_channel(f"127.0.0.1:{etcd_port}") as channel:
        requests = (wire.LeaseKeepAliveRequest(ID=lease).SerializeToString() for lease in leases)
        stream = channel.stream_stream(f"/{KEEP_ALIVE}", response_deserializer=wire.LeaseKeepAliveResponse.FromString)
        responses = list(stream(requests, metadata=[("token", token)], timeout=TIMEOUT_S))
    assert [(response.ID, response.TTL) for response in responses] == [
        (lease, LEASES.get(lease, 0)) for lease in leases
    ]
    assert send(etcd_port, token, "POST", "v3/lease/keepalive", b'{"ID": 1}')["result"]["TTL"] == "601"
    (session,) = send(agent.http_port, token, "PUT", f"v1/session/renew/{CONSUL_SESSION}")
    assert (session["Name"], session["TTL"]) == ("job", "600s")
    with Client(agent=f"ipc://{agent.socket}", token=token, timeout=TIMEOUT_S) as client:
        assert client.request(RenewSession(session_of(1), ("gone", session_of(2)))) == Renewed(601_000, ("gone",))


@contextmanager
def start_agent(cluster: ServerCluster, wrapper: Sequence[str] = ()) -> Iterator[tuple[AgentProcess, int]]:
    """Yield an agent and its etcd port."""
    agent, (port,) = AgentProcess(cluster, "a"), own_ports(1)
    agent.configure(f'[etcd]\naddress = "127.0.0.1:{port}"')
    agent.wrapper = list(wrapper)
    agent.start()
    with agent:
        yield agent, port


def test_sessions_of_a_restricted_token_are_renewed_across_a_leader_change(cluster: ServerCluster) -> None:
    with start_agent(cluster) as (agent, port):
        wait_for(lambda: agent.metrics().get("etcd_ready"), "the agent to enable the history while ACLs are off")
        with cluster.client(token="root") as client:
            client.write(AclBootstrap("root", hashlib.sha256(b"root").digest()))
            client.write(AclPutPolicy("sessions", RULES))
            client.write(AclPutToken("user", hashlib.sha256(b"user").digest(), ("sessions",)))
        create_sessions(cluster, "user")
        assert_all_are_renewed(agent, port, "user")
        cluster.leader("root").kill()
        cluster.leader("root")
        assert_all_are_renewed(agent, port, "user")


@pytest.mark.extended
@pytest.mark.needs("history")
@pytest.mark.parametrize("older", ["server", "agent"])
def test_sessions_are_renewed_during_a_rolling_upgrade(tmp_path: Path, older: str) -> None:
    (source := tmp_path / "released").mkdir()
    path = released.unpack(source)
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        if older == "server":
            cluster.servers[0].environment["PYTHONPATH"] = path
        cluster.bootstrap()
        create_sessions(cluster)
        with start_agent(cluster, ["env", f"PYTHONPATH={path}"] if older == "agent" else []) as (agent, port):
            assert_all_are_renewed(agent, port)
