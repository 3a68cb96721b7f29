"""An agent returns freed memory to the operating system."""

import ctypes
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for

BLOCKS, BLOCK_BYTES = 4_000, 64 * 1024
FRAGMENT_HEAP = f"kept = [b'x' * size for size in [{BLOCK_BYTES}] * {BLOCKS}][::100]"


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "malloc_trim"), reason="needs glibc")
def test_memory_freed_in_the_middle_of_the_heap_is_returned(tmp_path: Path) -> None:
    first = f"{FRAGMENT_HEAP}; import coordd_agent.main; coordd_agent.main._TRIM_INTERVAL_S = 0.1"
    with ServerCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()
        with AgentProcess(cluster, "a1", python=sys.executable) as agent:
            agent.start(first)
            wait_for(lambda: psutil.Process(agent.pid).memory_info().rss < BLOCKS * BLOCK_BYTES * 2 // 3, "a trim")
