"""Real servers forward for an agent that can't reach their leader."""

import hashlib
import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.waiting import TIMEOUT_S, wait_for

RULES = '{"key_prefix": {"mine/": "write"}, "session_prefix": {"": "write"}, "node_prefix": {"": "write"}}'


def hide_leader(cluster: ServerCluster, **settings: Any) -> str:
    """Make the first server the preferred leader, and let it advertise a client port on which nothing
    listens. Return that address."""
    leader, address = cluster.servers[0], f"127.0.0.1:{cluster.new_ports(1)[0]}"
    entries = [leader.entry | {"client_address": address}, *cluster.entries[1:]]
    cluster.configure(servers=entries)
    own = {"servers": entries, "client_advertise": address, "raft": {"priority": 900}}
    leader.configure(cluster.name, cluster.settings | own | settings)
    return address


@contextmanager
def agent_without(cluster: ServerCluster, hidden: ServerProcess) -> Iterator[AgentProcess]:
    """Run an agent whose settings have only the other servers."""
    everyone, cluster.servers = cluster.servers, [server for server in cluster.servers if server is not hidden]
    try:
        agent = AgentProcess(cluster, "a")
        agent.configure()
    finally:
        cluster.servers = everyone
    with agent:
        agent.start()
        yield agent


def send(agent: AgentProcess, method: str, path: str, body: bytes | None = None) -> Any:
    """Return the decoded response to the restricted token, or the status of an error."""
    url = f"http://127.0.0.1:{agent.http_port}/v1/{path}"
    try:
        request = urllib.request.Request(url, body, {"X-Consul-Token": "user"}, method=method)
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def test_restricted_user_is_served_through_a_follower(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster") as cluster:
        leader, audit = cluster.servers[0], tmp_path / "audit.log"
        address = hide_leader(cluster, audit={"file": str(audit)})
        cluster.bootstrap()
        cluster.make_leader(leader)
        with agent_without(cluster, leader) as agent:
            with cluster.client(token="root") as client:
                client.write(AclBootstrap("root", hashlib.sha256(b"root").digest()))
                client.write(AclPutPolicy("mine", RULES))
                client.write(AclPutToken("user", hashlib.sha256(b"user").digest(), ("mine",)))
            session = send(agent, "PUT", "session/create", b'{"TTL": "600s", "NodeChecks": []}')["ID"]
            assert send(agent, "PUT", f"kv/mine/lock?acquire={session}", bytes(300_000)) is True
            assert send(agent, "PUT", f"session/renew/{session}")[0]["ID"] == session
            assert send(agent, "GET", "kv/mine/lock")[0]["Session"] == session
            assert (send(agent, "PUT", "kv/other", b"1"), send(agent, "GET", "kv/other")) == (403, 403)
            wait_for(
                lambda: send(agent, "PUT", "kv/mine/a", b"1") and agent.metrics()["leader_unreachable"], "a detour"
            )
            assert agent.metrics()["requests_forwarded"] > 0
            wait_for(lambda: any(address in event for event in agent.events("warning")), "a warning about the detour")

        def forwarded_outcomes() -> set[str]:
            records = [json.loads(line) for line in audit.read_text().splitlines()]
            return {record["outcome"] for record in records if record["accessor"] == "user" and "via" in record}

        wait_for(lambda: forwarded_outcomes() == {"done", "denied"}, "both outcomes in the leader's audit log")
