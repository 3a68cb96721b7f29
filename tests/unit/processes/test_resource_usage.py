"""The `process_…` metrics agree with psutil."""

import errno
import os
from types import SimpleNamespace

import psutil
import pytest

from coordd.processes import resource_usage
from coordd.processes.resource_usage import ResourceUsage


def test_metrics_agree_with_psutil() -> None:
    process, metrics = psutil.Process(), ResourceUsage().metrics()
    memory = process.memory_info()
    assert metrics == {
        "process_cpu_seconds": pytest.approx(sum(process.cpu_times()[:2]), abs=1),
        "process_start_time_seconds": pytest.approx(process.create_time(), abs=5),
        "process_max_fds": process.rlimit(psutil.RLIMIT_NOFILE)[0],
        "process_open_fds": pytest.approx(process.num_fds(), abs=3),
        "process_virtual_memory_bytes": pytest.approx(memory.vms, rel=0.2),
        "process_resident_memory_bytes": pytest.approx(memory.rss, rel=0.2),
    }


def test_older_kernel_lists_descriptors_rarely_and_survives_their_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    listings = [["0", "1", "2", "3"]]

    def listdir(path: str) -> list[str]:
        if not listings:
            raise OSError(errno.EMFILE, "Too many open files")
        return listings.pop()

    old_kernel = SimpleNamespace(stat=lambda path: SimpleNamespace(st_size=0), listdir=listdir, sysconf=os.sysconf)
    monkeypatch.setattr(resource_usage, "os", old_kernel)
    monkeypatch.setattr(resource_usage, "_LISTING_TTL_S", 3600)
    usage = ResourceUsage()
    assert [usage.metrics()["process_open_fds"] for _ in range(2)] == [3, 3]
    exhausted = ResourceUsage().metrics()
    assert exhausted["process_open_fds"] == exhausted["process_max_fds"]
