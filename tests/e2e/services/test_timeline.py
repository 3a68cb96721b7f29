"""Tests that the timeline of a service survives the loss of the leader."""

import json
from pathlib import Path
from typing import Any

from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for


def test_timeline_survives_a_leader_kill(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        cluster.bootstrap()
        agent = AgentProcess(cluster, "web1", address="10.1.0.2")
        agent.start()

        def run_json(*arguments: str) -> Any:
            return json.loads(run_coordctl(cluster, *arguments, "--output", "json", agent=agent))

        def events(*arguments: str) -> list[tuple[str, str, str]]:
            return [(row["kind"], row["name"], row["what"]) for row in run_json("timeline", *arguments)]

        try:
            coordctl(cluster, "services", "register", "web", "--port", "80", "--ttl", "24h", agent=agent)
            wait_for(lambda: run_json("checks", "list", "--service", "web"), "its check in the catalog")
            (check,) = run_json("checks", "list", "--service", "web")
            for result in ("pass", "fail"):
                coordctl(cluster, "checks", result, check["check"], "--note", f"it did {result}", agent=agent)
                status = {"pass": "passing", "fail": "critical"}[result]
                wait_for(lambda: ("check", check["check"], status) in events("--service", "web"), status)  # noqa: B023
            killed = cluster.leader()
            killed.kill()
            leader = cluster.leader()
            wait_for(lambda: ("server", leader.name, "leads") in events("--last", "10m"), "the new leader")
            web = run_json("timeline", "--service", "web", "--last", "10m")
            assert [row["what"] for row in web if row["kind"] == "check"] == ["critical", "passing", "critical"]
            assert web[0]["text"] == "it did fail"
            (critical,) = run_json("checks", "list", "--status", "critical")
            assert critical["since"] == web[0]["time"]
            for switch, *options in (("on", "--reason", "kernel update"), ("off",)):
                run_coordctl(cluster, "services", "maintenance", switch, *options, agent=agent)
                event = "node", "web1", f"maintenance {switch}"
                wait_for(lambda: event in events("--service", "web"), event[2])  # noqa: B023
            assert "kernel update" in run_coordctl(cluster, "timeline", "--service", "web", agent=agent)
            killed.start()
            cluster.converged()
        finally:
            agent.stop()
