"""Tests `coordctl group` and `coordctl members` with three real servers and an agent, under load."""

import json
from pathlib import Path
from typing import Any

import pytest

from coordd.client import Client
from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.group_cluster import ChainWriter, GroupCluster
from tests.support.waiting import TIMEOUT_S, wait_for


def written(chains: ChainWriter) -> int:
    return sum(map(len, list(chains.acknowledged.values())))


@pytest.mark.gate
def test_group_add_and_merge_lose_no_write_through_an_agent(tmp_path: Path) -> None:
    """One client writes both keys that move and keys that stay."""
    with GroupCluster(tmp_path) as cluster:
        cluster.bootstrap()
        agent = AgentProcess(cluster, "a")

        def run(*arguments: str) -> Any:
            return json.loads(run_coordctl(cluster, *arguments, "--output", "json", agent=agent))

        def members_with_one_leader() -> list[Any]:
            """Return the group's rows, or none during an election."""
            rows = [row for row in run("members") if row["group"] == "metrics"]
            return rows if [row["role"] for row in rows].count("leader") == 1 else []

        with agent:
            agent.start()
            with Client(agent=f"ipc://{agent.socket}", timeout=TIMEOUT_S) as client:
                chains = [ChainWriter(client, prefix) for prefix in ("metrics/", "app/")]
                for writer in chains:
                    writer.start()
                before = run("members")
                assert not any("group" in row for row in before)
                run("group", "add", "metrics", "--prefix", "metrics/")
                (group,) = run("group", "list")
                assert group["prefixes"] == [{"prefix": "metrics/", "stage": "here"}]
                assert group["preferred_leader"] == ""
                rows = wait_for(members_with_one_leader, "one leader of the group")
                assert sorted(row["name"] for row in rows) == ["s1", "s2", "s3"]
                counts = [written(writer) for writer in chains]
                wait_for(
                    lambda: all(written(writer) > count + 20 for writer, count in zip(chains, counts, strict=True)),
                    "writes",
                )
                run("group", "merge", "metrics")
                assert run("group", "list") == []
                expected = {key: value for writer in chains for key, value in writer.finish().items()}
                assert {pair.key: pair.value.decode() for pair in client.kv_list("")} == expected


def test_jobs_and_status_show_jobs_in_and_around_a_group(tmp_path: Path) -> None:
    names = ["a/late", "m/late", "z/late"]
    with GroupCluster(tmp_path) as cluster:
        cluster.bootstrap()
        with AgentProcess(cluster, "a") as agent:
            agent.start()
            for name in names:
                run_coordctl(cluster, "kv", "put", f".jobs/{name}", '{"due": 1700000000}')
            run_coordctl(cluster, "group", "add", "jobs", "--prefix", ".jobs/m/")

            def in_status(path: AgentProcess | None) -> list[str]:
                items = json.loads(coordctl(cluster, "status", "-o", "json", agent=path).stdout)["items"]
                return [item["name"] for item in items if item["subkind"] == "job"]

            for path in (None, agent):
                wait_for(lambda path=path: in_status(path) == names, "all jobs in the status")
                assert [
                    row["name"] for row in json.loads(run_coordctl(cluster, "jobs", "-o", "json", agent=path))
                ] == names
