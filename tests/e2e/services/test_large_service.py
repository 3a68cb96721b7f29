"""A service whose view exceeds the frame limit works in DNS, blocking queries, `?cached` and subscriptions."""

import queue
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from coordd.client import Client, Health, ServiceHealth, View
from coordd.errors import CoorddError
from coordd.messages.codec import MAX_FRAME_BYTES
from coordd.messages.command import CheckDefinition, CheckStatus, Register, ServiceDefinition
from tests.e2e.services.support import call, resolve
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for

NODES, CHECKS, OUTPUT = 22, 100, "x" * 4_000
assert NODES * CHECKS * len(OUTPUT) > MAX_FRAME_BYTES


def instance(node: int, status: CheckStatus) -> Register:
    checks = tuple(CheckDefinition(f"c{number}", "c", status, "web", OUTPUT) for number in range(CHECKS))
    return Register(f"n{node:02}", f"10.0.0.{node + 1}", services=(ServiceDefinition("web", "web"),), checks=checks)


def passing(view: View | CoorddError) -> int:
    assert isinstance(view, View), view
    assert isinstance(view.value, Health)
    return sum(entry.status == "passing" for entry in view.value.entries)


def test_service_larger_than_a_frame(tmp_path: Path) -> None:
    views: queue.SimpleQueue[View | CoorddError] = queue.SimpleQueue()
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        cluster.bootstrap()
        with AgentProcess(cluster, "h1") as agent:
            agent.start()
            with Client(agent=f"ipc://{agent.socket}", timeout=TIMEOUT_S) as client, ThreadPoolExecutor() as pool:
                index = max(client.write(instance(node, "passing")).index for node in range(NODES))
                client.subscribe(ServiceHealth("web"), views.put)
                while passing(views.get(timeout=TIMEOUT_S)) < NODES:
                    pass
                assert len(resolve(agent, "web.service.coord")) == NODES
                assert len(call(agent, "GET", "/v1/health/service/web?cached")) == NODES

                blocked = pool.submit(call, agent, "GET", f"/v1/health/service/web?passing&index={index}")
                client.write(instance(0, "critical"))
                assert len(blocked.result()) == NODES - 1
                assert passing(views.get(timeout=TIMEOUT_S)) == NODES - 1
                wait_for(lambda: len(resolve(agent, "web.service.coord")) == NODES - 1, "DNS to follow the change")
