"""Agents of the last release and of this version answer from each other's disk cache."""

from pathlib import Path

import pytest

from coordd.messages.command import Register, ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from tests.e2e.services.support import resolve
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.released import unpack
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.needs("history")

ANSWERS = {"web.service.consul": {"10.1.0.1"}, "geo-web.query.consul": {"10.1.0.1"}, "n1.node.consul": {"10.3.0.1"}}


@pytest.mark.parametrize("first", ["last release", "this version"])
def test_disk_cache_survives_an_upgrade_and_a_rollback(cluster: ServerCluster, tmp_path: Path, first: str) -> None:
    (tmp_path / "old").mkdir()
    sources = [unpack(tmp_path / "old"), ""][:: 1 if first == "last release" else -1]
    with cluster.client(timeout=TIMEOUT_S) as client:
        client.write(Register("n1", "10.3.0.1", services=(ServiceDefinition("web", "web", address="10.1.0.1"),)))
        client.write(PutPreparedQuery("q1", PreparedQuery("${name.suffix}", "geo-", template=True)))
    with AgentProcess(cluster, "h1", source=sources[0]) as agent:
        agent.start()
        wait_for(lambda: {name: resolve(agent, name) for name in ANSWERS} == ANSWERS, "the answers")
        for server in cluster.servers:
            server.kill()
        agent.stop()
        for source in reversed(sources):
            agent.source = source
            agent.start(registers=False)
            assert {name: resolve(agent, name) for name in ANSWERS} == ANSWERS
            agent.stop()
