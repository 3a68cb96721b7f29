"""What a failing check leaves in the agent's log and in the cluster."""

from pathlib import Path

from tests.e2e.manual.cluster import ManualCluster
from tests.support.waiting import wait_for


def test_failure_and_recovery_are_logged_and_published_without_the_password(tmp_path: Path) -> None:
    with ManualCluster(tmp_path) as manual:
        manual.install()
        (agent,) = manual.agents
        url = f"http://ann:hunter2@{agent.http.removeprefix('http://')}"
        for path, status in (("/v1/missing", "critical"), ("/v1/coordd/ready", "passing")):
            manual.shell(f"coordctl services register t1 --http {url}{path} --interval 200ms", agent)
            wait_for(lambda: f"check service:t1 is now {status}" in agent.log, "the log line")  # noqa: B023
            wait_for(lambda: path in manual.shell("coordctl checks list -o json"), "the output")  # noqa: B023
        published = manual.shell("coordctl checks list -o json\ncoordctl timeline -o json")
        assert "ann:xxxxx@" in published
        assert "hunter2" not in published + agent.log
        for server in manual.servers:
            assert "hunter2" not in server.log
