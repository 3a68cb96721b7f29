"""A run with applications is reproducible, and its threads follow the virtual time."""

import io
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.correctness.sim.agents.applications.processes import Process, virtual_processes
from tests.correctness.sim.agents.applications.simulation import run
from tests.correctness.sim.agents.cluster import SimulatedCluster

SEED = 2


@pytest.mark.slow
def test_seed_reproduces_its_run() -> None:
    first, second = io.StringIO(), io.StringIO()
    outcome = run(SEED, first)
    assert outcome.failure == ""
    run(SEED, second)
    assert first.getvalue().splitlines() == second.getvalue().splitlines()
    updates = [count for name, count in outcome.counts.items() if name.startswith("updates: ")]
    assert len(updates) == 4
    assert all(updates)


async def test_threads_block_on_virtual_time(cluster: SimulatedCluster) -> None:
    woken_at: list[float] = []

    def main() -> None:
        began = time.monotonic()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(time.sleep, 3).result()
        woken_at.append(time.monotonic() - began)
        assert not threading.Event().wait(2)
        with pytest.raises(queue.Empty):
            queue.Queue[int]().get(timeout=1)
        woken_at.append(time.monotonic() - began)

    with virtual_processes():
        await Process(cluster, cluster.add_host("h1"), "sleeper").run_threads(main)
    assert woken_at == pytest.approx([3, 6], abs=0.01)


async def test_threads_end_with_their_main_thread(cluster: SimulatedCluster) -> None:
    blocked = threading.Thread(target=threading.Event().wait)

    def main() -> None:
        blocked.start()
        blocked.join(1)
        assert blocked.is_alive()

    with virtual_processes():
        await Process(cluster, cluster.add_host("h1"), "parent").run_threads(main)
    assert not blocked.is_alive()
