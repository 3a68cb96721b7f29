"""Real servers forward for an agent that can't reach their leader, and versions can be mixed."""

import hashlib
import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from coordd.errors import NoLeaderError
from coordd.messages.client import AddServerRequest
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from tests.support import released
from tests.support.agents import AgentProcess, coordctl
from tests.support.cluster import ServerCluster, ServerProcess, get_value, put
from tests.support.waiting import TIMEOUT_S, wait_for

RULES = '{"key_prefix": {"mine/": "write"}, "session_prefix": {"": "write"}, "node_prefix": {"": "write"}}'
BEFORE_FORWARDING = "a5af06c4"
BEFORE_PROMOTE = "0.8.0"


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
def agent_without(cluster: ServerCluster, hidden: ServerProcess, source: str = "") -> Iterator[AgentProcess]:
    """Run an agent whose settings have only the other servers. `source` is the PYTHONPATH of another version."""
    everyone, cluster.servers = cluster.servers, [server for server in cluster.servers if server is not hidden]
    try:
        agent = AgentProcess(cluster, "a", source=source)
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


@pytest.mark.needs("history")
@pytest.mark.parametrize("older", ["leader", "followers"])
def test_older_servers_redirect_and_nothing_vanishes(tmp_path: Path, older: str) -> None:
    (source := tmp_path / "released").mkdir()
    path = released.unpack(source, BEFORE_FORWARDING)
    with ServerCluster(tmp_path / "cluster") as cluster:
        leader, *followers = cluster.servers
        address = hide_leader(cluster)
        for server in [leader] if older == "leader" else followers:
            server.environment["PYTHONPATH"] = path
        cluster.bootstrap(wait_for_level=False)
        cluster.make_leader(leader)
        with cluster.client() as client:
            put(client, "k", b"direct")

        def is_refused() -> bool:
            """A stall may let a follower lead for a moment."""
            with cluster.client(only=followers[0], timeout=2) as client:
                try:
                    client.kv_put("other", b"")
                except NoLeaderError as error:
                    return f"the leader at {address} can't be reached" in error.text
            return False

        wait_for(is_refused, "an error that promises no effect, and names the leader")
        if older == "leader":
            with cluster.client(only=followers[0]) as client:
                assert get_value(client, "k") == b"direct", "a read needs only the leader's read index"


@pytest.mark.needs("history")
@pytest.mark.parametrize("older", ["leader", "forwarder", "agent"])
def test_promote_is_refused_until_its_whole_path_is_upgraded(tmp_path: Path, older: str) -> None:
    """The only voter always leads, and the agent reaches it only through the learner."""
    (source := tmp_path / "released").mkdir()
    path = released.unpack(source, BEFORE_PROMOTE)

    def upgrade(server: ServerProcess) -> None:
        server.kill()
        del server.environment["PYTHONPATH"]
        server.start()

    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        (leader,) = cluster.servers
        hide_leader(cluster)
        leader.environment["PYTHONPATH"] = path  # keeps the feature level low enough for an older learner
        cluster.bootstrap(wait_for_level=False)
        learner = cluster.join("s2")
        if older == "forwarder":
            learner.kill()
            learner.environment["PYTHONPATH"] = path
            learner.start()
        cluster.operate(AddServerRequest("s2", learner.raft_address, learner.client_address, learner.public_key, True))
        if older != "leader":
            upgrade(leader)
        promote = ("operator", "raft", "promote", "s2")
        with agent_without(cluster, leader, path if older == "agent" else "") as agent:
            result = coordctl(cluster, *promote, agent=agent)
            assert result.returncode == 1, result
            assert "needs version 0.9 or later" in result.stderr
            assert not cluster.is_voter(learner)
            if older == "agent":
                agent.kill()
                agent.source = ""
                agent.start()
            else:
                upgrade(leader if older == "leader" else learner)
            wait_for(lambda: coordctl(cluster, *promote, agent=agent).returncode == 0, "the promotion")
            assert cluster.is_voter(learner)
