"""Autopilot spreads the leaders of busy groups over real servers."""

import json
from functools import partial
from pathlib import Path

from tests.support.agents import coordctl, run_coordctl
from tests.support.group_cluster import ChainWriter, GroupCluster
from tests.support.waiting import wait_for

FAST_PLACEMENT = [
    "from coordd.server.leader import placement as p",
    "p.LASTING_S = p.INTERVAL_S = 3.0",
    "p.BUSY_WRITES_PER_SECOND = 1.0",
]


def test_two_busy_groups_get_different_leaders(tmp_path: Path) -> None:
    with GroupCluster(tmp_path) as cluster:
        cluster.bootstrap(preload=FAST_PLACEMENT)

        run = partial(run_coordctl, cluster)

        def move_to_s1(name: str) -> bool:
            address = next(row for row in json.loads(run("group", "list", "-o", "json")) if row["name"] == name)
            coordctl(cluster, "operator", "raft", "transfer-leader", "s1", "--server", address["addresses"][0])
            return cluster.group_leader(name) == "s1"

        for name in "ab":
            run("group", "add", name, "--prefix", f"{name}/")
            cluster.wait_for_group(name)
        wait_for(lambda: all(map(move_to_s1, "ab")), "s1 to lead both groups")
        with cluster.client() as client:
            writers = [ChainWriter(client, f"{name}/") for name in "ab"]
            for writer in writers:
                writer.start()
            wait_for(lambda: len({cluster.group_leader(name) for name in "ab"} - {""}) == 2, "different leaders")
            expected = {key: value for writer in writers for key, value in writer.finish().items()}
            assert {pair.key: pair.value.decode() for pair in client.kv_list("")} == expected
