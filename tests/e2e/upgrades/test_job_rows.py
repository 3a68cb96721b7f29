"""An overdue job is a problem for the last release's `coordctl status`, and with its servers."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.released import unpack
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.needs("history")


def test_old_coordctl_reads_an_overdue_job_from_a_new_agent(tmp_path: Path) -> None:
    (tmp_path / "old").mkdir()
    source = unpack(tmp_path / "old")
    with ServerCluster(tmp_path, 1) as cluster:
        cluster.servers[0].environment = {"PYTHONPATH": source}
        cluster.bootstrap(wait_for_level=False)
        with AgentProcess(cluster, "new") as agent:
            agent.start()
            run_coordctl(cluster, "kv", "put", ".jobs/shop/export", '{"due": 1700000000}')
            old = subprocess.run(
                [sys.executable, "-P", "-m", "coordd_cli.main", "status", "-o", "json"],
                env=cluster.environment | {"PYTHONPATH": source, "COORD_SERVERS": "", "COORD_HTTP": agent.http},
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
            )
            new = coordctl(cluster, "status", "-o", "json", agent=agent)
    assert (old.returncode, new.returncode) == (12, 12), old.stderr + new.stderr
    assert [row["level"] for row in json.loads(new.stdout)["items"] if row["subkind"] == "quota"] == ["note"]
    for done, subkind in ((old, None), (new, "job")):
        (row,) = (row for row in json.loads(done.stdout)["items"] if row["name"] == "shop/export")
        assert (row["level"], row["kind"], row.get("subkind")) == ("problem", "service", subkind)


def test_filters_report_the_rows_that_an_old_agent_lacks(tmp_path: Path) -> None:
    (tmp_path / "old").mkdir()
    with ServerCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()
        with AgentProcess(cluster, "h1", source=unpack(tmp_path / "old")) as agent:
            agent.start()
            run_coordctl(cluster, "kv", "quota", "set", "shop/", "--max-mib", "1")
            run_coordctl(cluster, "kv", "put", ".jobs/shop/export", '{"due": 4000000000}')
            codes = [
                subprocess.run(
                    [sys.executable, "-m", "coordd_cli.main", "status", option],
                    env=cluster.environment | {"COORD_SERVERS": ""} | connection,
                    timeout=TIMEOUT_S,
                ).returncode
                for connection, options in (
                    ({"COORD_AGENT": f"ipc://{agent.socket}"}, ("--kind=quota", "--team=shop")),
                    ({"COORD_HTTP": agent.http}, ("--kind=quota", "--team=shop", "--kind=job")),
                )
                for option in options
            ]
    assert codes == [4] * 5
