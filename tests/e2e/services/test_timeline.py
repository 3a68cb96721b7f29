"""What happened to a service is told after the leader was killed, and every server tells the same."""

import json
from pathlib import Path
from typing import Any

from tests.e2e.agents import coordctl
from tests.e2e.cluster import ServerCluster
from tests.e2e.saved_data_dirs import SavedCluster
from tests.support.waiting import wait_for


def test_what_happened_to_web_in_the_last_minutes(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        cluster.bootstrap()
        agent = SavedCluster.agent(cluster)  # type: ignore[arg-type]
        agent.start()

        def ask(*arguments: str) -> Any:
            done = coordctl(cluster, *arguments, "--output", "json", agent=agent)
            assert done.returncode == 0, done.stderr
            return json.loads(done.stdout)

        def told(*arguments: str) -> list[tuple[str, str, str]]:
            return [(one["kind"], one["name"], one["what"]) for one in ask("timeline", *arguments)]

        try:
            coordctl(cluster, "services", "register", "web", "--port", "80", "--ttl", "24h", agent=agent)
            wait_for(lambda: ask("checks", "list", "--service", "web"), "its check in the catalog")
            (check,) = ask("checks", "list", "--service", "web")
            for result in ("pass", "fail"):
                coordctl(cluster, "checks", result, check["check"], "--note", f"it did {result}", agent=agent)
                status = {"pass": "passing", "fail": "critical"}[result]
                wait_for(lambda: ("check", check["check"], status) in told("--service", "web"), status)  # noqa: B023
            killed = cluster.leader()
            killed.kill()
            leader = cluster.leader()
            wait_for(lambda: ("server", leader.name, "leads") in told("--last", "10m"), "the new leader")
            web = ask("timeline", "--service", "web", "--last", "10m")
            assert [one["what"] for one in web if one["kind"] == "check"] == ["critical", "passing"]
            assert web[0]["text"] == "it did fail"
            (critical,) = ask("checks", "list", "--status", "critical")
            assert critical["since"] == web[0]["time"]
            killed.start()
            cluster.converged()
        finally:
            agent.stop()
