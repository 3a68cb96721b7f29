"""Tests that acknowledged writes are durable and take effect exactly once, while servers get SIGKILL.

Eight clients with default settings write. COORDD_KILLS=30,5 makes a longer run: 30 kills of one server, and 5 of all
three.
"""

import os
from pathlib import Path

import pytest

from tests.e2e.kill_workload import KillWorkload
from tests.e2e.logs import differences
from tests.support.cluster import ServerCluster
from tests.support.seeds import seeded_rng
from tests.support.writers import violations

ONE, ALL = (int(number) for number in os.environ.get("COORDD_KILLS", "6,1").split(","))
NO_DEDUPLICATION = "from coordd.state.dedup import Clients; Clients.known_result = lambda self, header: None"


@pytest.mark.promised
@pytest.mark.timeout(300 + 12 * (ONE + ALL))
def test_no_kill_loses_or_doubles_a_write(cluster: ServerCluster) -> None:
    rng = seeded_rng()
    workload = KillWorkload(cluster, rng)
    workload.begin()
    kills = ["one"] * ONE + ["all"] * ALL
    rng.shuffle(kills)
    for kill in kills:
        workload.kill(list(cluster.servers) if kill == "all" else [workload.victim()])
    records = workload.writers.finish()
    metrics = cluster.converged()
    assert not violations(records, cluster.read_all())
    assert len({each["state_digest"] for each in metrics}) == 1
    written = sum(len(record.acknowledged) for record in records.values())
    unknown = sum(len(record.unknown) for record in records.values())
    print(f"{written} writes acknowledged, {unknown} unknown")
    committed = min(int(each["commit_index"]) for each in cluster.converged())
    for server in cluster.servers:
        assert server.stop() == 0
    assert not differences([server.data for server in cluster.servers], committed)


@pytest.mark.timeout(900)
def test_checker_detects_missing_deduplication(tmp_path: Path) -> None:
    """Without deduplication, a write that is retried after a lost reply takes effect twice."""
    rng = seeded_rng()
    problems = list[str]()
    with ServerCluster(tmp_path) as cluster:
        cluster.bootstrap(preload=[NO_DEDUPLICATION])
        for number in range(10):  # a few kills may not lose any reply
            workload = KillWorkload(cluster, rng, [NO_DEDUPLICATION], f"{number}/")
            workload.begin()
            for _ in range(8):
                workload.kill([cluster.leader()])
            records = workload.writers.finish()
            cluster.converged()
            if problems := violations(records, cluster.read_all(f"{number}/")):
                break
    print("\n".join(problems))
    assert problems
