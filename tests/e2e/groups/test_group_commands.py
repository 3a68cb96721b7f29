"""`coordctl group` and `members` with three real servers and an agent, while programs write."""

import json
from pathlib import Path
from typing import Any

from coordd.client import Client
from tests.e2e.agents import AgentProcess, coordctl
from tests.e2e.groups.cluster import Chains, GroupCluster
from tests.support.waiting import TIMEOUT_S, wait_for


def written(chains: Chains) -> int:
    return sum(map(len, list(chains.acknowledged.values())))


def test_keys_move_there_and_back_while_an_agents_program_writes(tmp_path: Path) -> None:
    """The program writes keys that move and keys that stay, by one client."""
    with GroupCluster(tmp_path) as cluster:
        cluster.bootstrap()
        agent = AgentProcess(cluster, "a")

        def run(*arguments: str) -> Any:
            done = coordctl(cluster, *arguments, "--output", "json", agent=agent)
            assert done.returncode == 0, done.stderr
            return json.loads(done.stdout)

        try:
            agent.start()
            with Client(agent=f"ipc://{agent.socket}", timeout=TIMEOUT_S) as client:
                chains = [Chains(client, prefix) for prefix in ("metrics/", "app/")]
                for one in chains:
                    one.start()
                before = run("members")
                assert not any("group" in row for row in before)
                run("group", "add", "metrics", "--prefix", "metrics/")
                (group,) = run("group", "list")
                assert group["prefixes"] == [{"prefix": "metrics/", "stage": "here"}]
                assert group["preferred_leader"] == ""
                rows = run("members")
                assert sorted(row["name"] for row in rows if row["group"] == "metrics") == ["s1", "s2", "s3"]
                assert [row["role"] for row in rows if row["group"] == "metrics"].count("leader") == 1
                counts = [written(one) for one in chains]
                wait_for(
                    lambda: all(written(one) > count + 20 for one, count in zip(chains, counts, strict=True)), "writes"
                )
                run("group", "merge", "metrics")
                assert run("group", "list") == []
                expected = {key: value for one in chains for key, value in one.finish().items()}
                assert {pair.key: pair.value.decode() for pair in client.kv_list("")} == expected
        finally:
            agent.kill()
