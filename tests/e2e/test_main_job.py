"""The main job on three real servers: services, DNS, locks and membership, through an agent and across failures."""

import json

import pytest

from tests.support import fork_server
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for


@pytest.mark.promised
def test_services_locks_and_membership_work_after_the_leader_is_killed(cluster: ServerCluster) -> None:
    with AgentProcess(cluster, "h1") as agent:
        agent.start()

        def run(*arguments: str) -> str:
            return run_coordctl(cluster, *arguments, agent=agent)

        def resolves(service: str, port: int) -> bool:
            environment = cluster.environment | {"COORD_DNS_ADDRESS": f"127.0.0.1:{agent.dns_port}"}
            answer = fork_server.run("coordctl", ["resolve", service, "--type", "SRV"], environment)
            return f"{port} h1.node.dc1.coord." in answer.stdout

        def fencing_token() -> int:
            return int(run("lock", "nightly", "--ttl", "1h", "--", "printenv", "COORD_LOCK_TOKEN"))

        run("services", "register", "web", "--port", "8080")
        wait_for(lambda: resolves("web", 8080), "web in DNS")
        first_token = fencing_token()
        cluster.make_leader(killed := cluster.followers()[0])
        killed.kill()
        run("services", "register", "db", "--port", "5432")
        wait_for(lambda: resolves("db", 5432), "db in DNS")
        assert resolves("web", 8080)
        assert fencing_token() > first_token
        peers = json.loads(run("--output", "json", "operator", "raft", "list-peers"))
        assert sorted(peer["name"] for peer in peers) == ["s1", "s2", "s3"]
        assert [peer["name"] for peer in peers if peer["role"] == "leader"] not in ([], [killed.name])
