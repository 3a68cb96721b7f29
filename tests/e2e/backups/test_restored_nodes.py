"""Failure detection in a cluster that began from a backup."""

import json
import shutil
import urllib.request
from pathlib import Path

from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for


def passing(agent: AgentProcess) -> set[str]:
    with urllib.request.urlopen(f"{agent.http}/v1/health/state/passing?consistent", timeout=TIMEOUT_S) as response:
        return {check["Node"] for check in json.load(response)}


def test_node_is_spared_until_an_agent_claims_its_name(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()
        for name in ("late", "replaced"):
            with AgentProcess(cluster, name) as agent:
                agent.start()
                wait_for(lambda: agent.node in passing(agent), "a passing node")
        run_coordctl(cluster, "backup", "save", tmp_path / "backup.snap")
        (server,) = cluster.servers
        server.kill()
        shutil.rmtree(server.data)
        cluster.configure(clients={})  # the default heartbeat timeout
        run_coordctl(
            cluster, "operator", "recover", "--from", tmp_path / "backup.snap", "--config", server.config, "--write"
        )
        server.start()
        with AgentProcess(cluster, "new", node="replaced") as agent:
            agent.start()  # it gets the node only after a heartbeat timeout
            assert "late" in passing(agent)
