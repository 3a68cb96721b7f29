"""Tests that a dead server is failed in every view, and that `can-stop` notices it at once."""

import json
import urllib.request
from pathlib import Path
from typing import Any

import dns.message
import dns.query

from tests.support.agents import AgentProcess, coordctl, coordctl_output, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.group_cluster import GroupCluster
from tests.support.waiting import TIMEOUT_S, wait_for

CAN_STOP = ("operator", "raft", "can-stop")


def call(agent: AgentProcess, path: str, method: str = "GET") -> Any:
    request = urllib.request.Request(f"{agent.http}/v1/{path}", method=method)
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return json.loads(response.read() or "null")


def in_dns(agent: AgentProcess) -> set[str]:
    query = dns.message.make_query("consul.service.coord", "SRV")
    reply = dns.query.tcp(query, "127.0.0.1", TIMEOUT_S, agent.dns_port)
    return {record.target[0].decode() for rrset in reply.answer for record in rrset}


def test_dead_server_without_an_agent(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster", 3) as cluster:
        cluster.bootstrap()
        with AgentProcess(cluster, "h1", address="10.0.0.9") as agent:
            agent.start()
            wait_for(lambda: in_dns(agent) == {"s1", "s2", "s3"}, "all servers in DNS")
            run_coordctl(cluster, *CAN_STOP, "s1", "--wait", f"{TIMEOUT_S:g}s", agent=agent)
            dead = cluster.leader()
            alive = sorted({"s1", "s2", "s3"} - {dead.name})
            dead.kill()
            assert "may not be stopped now" in coordctl_output(cluster, *CAN_STOP, alive[0], status=9)
            wait_for(lambda: sorted(in_dns(agent)) == alive, "the dead server to leave DNS")
            passing = call(agent, "health/service/consul?passing")
            assert [entry["Node"]["Node"] for entry in passing] == alive
            assert [member["Name"] for member in call(agent, "agent/members") if member["Status"] == 4] == [dead.name]
            call(agent, f"agent/force-leave/{dead.name}?prune", "PUT")
            wait_for(lambda: sorted(cluster.members()) == alive, "the removal")
            run_coordctl(cluster, "operator", "raft", "transfer-leader")
            run_coordctl(cluster, "operator", "raft", "remove-peer", dead.name)
            call(agent, f"operator/raft/peer?id={dead.name}", "DELETE")
            call(agent, f"operator/raft/peer?address={dead.raft_address}", "DELETE")
            assert coordctl(cluster, "operator", "raft", "remove-peer", "s9").returncode == 3
            assert coordctl(cluster, *CAN_STOP, alive[0], "--wait", "1h").returncode == 10


def test_can_stop_needs_no_permission(tmp_path: Path) -> None:
    with GroupCluster(tmp_path / "cluster", 3) as cluster:
        cluster.bootstrap()
        cluster.add_group("metrics")
        cluster.wait_for_group("metrics")
        run_coordctl(cluster, "acl", "bootstrap")
        coordctl_output(cluster, "info", status=4)
        run_coordctl(cluster, *CAN_STOP, "s1", "--wait", f"{TIMEOUT_S:g}s")
        cluster.named("s2").kill()
        assert "may not be stopped now" in coordctl_output(cluster, *CAN_STOP, "s1", status=9)
