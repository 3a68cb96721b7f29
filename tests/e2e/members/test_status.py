"""`coordctl status` reports simultaneous faults, their repair and outages, on each path to the cluster."""

import json
from collections.abc import Iterator
from pathlib import Path

import dns.message
import dns.query
import pytest

from tests.support import fork_server
from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for

PATHS = ("servers", "socket", "http")
Rows = set[tuple[str, str, str]]
BACKUP = ("note", "backup", "")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ServerCluster]:
    with ServerCluster(tmp_path / "cluster", 3) as cluster:
        cluster.bootstrap()
        yield cluster


def status(cluster: ServerCluster, agent: AgentProcess, path: str, *options: str) -> tuple[int, Rows]:
    arguments = ("status", "-o", "json", *options)
    if path == "http":
        environment = cluster.environment | {"COORD_SERVERS": "", "COORD_HTTP": agent.http}
        done = fork_server.run("coordctl", arguments, environment, timeout=2 * TIMEOUT_S)
    else:
        done = coordctl(cluster, *arguments, agent=agent if path == "socket" else None)
    return done.returncode, {(row["level"], row["kind"], row["name"]) for row in json.loads(done.stdout)["items"]}


def wait_for_status(cluster: ServerCluster, agent: AgentProcess, code: int, rows: Rows) -> None:
    """Wait for exactly these rows on each path, apart from the leader's advice. Without a leader, the agent's
    own problem appears only after one of its writes has timed out."""
    ignored = ("problem", "agent", agent.node) if code == 5 else ("note", "cluster", "")

    def has_them(path: str) -> bool:
        exit_code, shown = status(cluster, agent, path)
        print(path, exit_code, shown)
        return (exit_code, shown - {ignored}) == (code, rows)

    for path in PATHS:
        wait_for(lambda path=path: has_them(path), f"the status by {path}")


def test_five_faults_and_their_repair(cluster: ServerCluster) -> None:
    with AgentProcess(cluster, "h1") as h1, AgentProcess(cluster, "h2") as h2:
        h1.start()
        h2.start()
        for agent in (h1, h2):
            agent.register("web", status="passing")
        h1.register("api", status="passing")
        h2.register("api", status="passing")
        (dead := cluster.followers()[0]).kill()
        h1.register("worker", status="critical")
        (rejected := h1.services_dir / "db.toml").write_text("password = ")
        h1.reload()
        run_coordctl(cluster, "maint", "--node", "h2", "--enable", "--reason", "new disk")
        run_coordctl(cluster, "maint", "--service", "api", "--enable", agent=h1)
        h2.process.terminate()  # a drained host that is down is a note
        h2.process.wait(TIMEOUT_S)
        problems = [("server", dead.name), ("service", "worker"), ("service", "api"), ("agent", "h1")]
        notes = {("note", "node", "h2"), ("note", "service", "web"), BACKUP}
        wait_for_status(cluster, h1, 12, {("problem", *row) for row in problems} | notes)
        for path in PATHS:
            assert status(cluster, h1, path, "--kind", "node", "--kind", "backup") == (
                0,
                notes - {("note", "service", "web")},
            )
            assert status(cluster, h1, path, "--team", "worker") == (12, {("problem", "service", "worker")})
        print(table := coordctl(cluster, "status").stdout)
        assert "no further voter may fail" in table
        assert "db.toml" not in table
        assert dns.query.tcp(
            dns.message.make_query("web.service.coord", "A"), "127.0.0.1", TIMEOUT_S, h1.dns_port
        ).answer

        dead.start()
        run_coordctl(cluster, "services", "deregister", "worker", agent=h1)
        rejected.unlink()
        h1.reload()
        run_coordctl(cluster, "maint", "--service", "api", "--disable", agent=h1)
        wait_for_status(cluster, h1, 0, notes | {("note", "service", "api")})


def test_without_a_quorum_and_without_servers(cluster: ServerCluster) -> None:
    with AgentProcess(cluster, "h1") as agent:
        agent.start()
        agent.register("worker", status="critical")
        cluster.wait_until_caught_up()
        assert "No path to datacenter" in coordctl(cluster, "status", "--datacenter", "typo").stderr
        for server in cluster.servers[:2]:
            server.kill()
        rows = {("problem", "cluster", ""), ("problem", "server", "s1"), ("problem", "server", "s2"), BACKUP}
        wait_for_status(cluster, agent, 5, rows | {("problem", "service", "worker"), ("unknown", "cluster", "")})
        assert [status(cluster, agent, path, "--team", "shop")[0] for path in PATHS] == [5, 5, 5]
        cluster.servers[2].kill()
        for path in PATHS:
            wait_for(lambda path=path: ("unknown", "service", "") in status(cluster, agent, path)[1], path)
        assert status(cluster, agent, "socket")[0] == 5
