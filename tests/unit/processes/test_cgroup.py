"""Tests how container limits are read from cgroup v1 and v2 files."""

from pathlib import Path

import psutil
import pytest

from coordd.processes.cgroup import Memory, memory, own_limit

MIB = 1 << 20
V2 = {
    "memory.max": "268435456\n",
    "memory.current": "76079104\n",
    "memory.stat": "anon 69632\nfile 75628544\ninactive_anon 12288\ninactive_file 75628544\nactive_file 0\n",
}
"""Recorded on Linux 6.1, after a child cgroup had read a large file. `memory.stat` is shortened."""
V1 = {
    "memory/memory.limit_in_bytes": "268435456\n",
    "memory/memory.usage_in_bytes": "266981376\n",
    "memory/memory.stat": "cache 0\nrss 0\ninactive_file 0\nactive_file 0\nhierarchical_memory_limit 268435456\n"
    "total_cache 266424320\ntotal_rss 0\ntotal_inactive_file 266362880\ntotal_active_file 61440\n",
}
"""Recorded on Linux 7.3, after a child cgroup had written a large file. `memory.stat` is shortened."""


def write(directory: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    return directory


def test_lowest_limit_of_a_unit_and_its_slice_applies(tmp_path: Path) -> None:
    """systemd writes `MemoryMax=` into the unit's own cgroup."""
    groups, unit = tmp_path / "groups", tmp_path / "system.slice" / "coordd.service"
    old = tmp_path / "memory" / "system.slice"
    unit.mkdir(parents=True)
    old.mkdir(parents=True)
    groups.write_text("9:name=systemd:/\n0::/system.slice/coordd.service\n")
    assert own_limit(tmp_path, groups) is None
    (unit / "memory.max").write_text("max\n")
    (unit.parent / "memory.max").write_text(f"{512 * MIB}\n")
    assert own_limit(tmp_path, groups) == 512 * MIB
    (unit / "memory.max").write_text(f"{64 * MIB}\n")
    assert own_limit(tmp_path, groups) == 64 * MIB
    groups.write_text("4:cpu,memory:/system.slice\n1:cpu:/\n0::/\n")
    (old / "memory.limit_in_bytes").write_text(f"{32 * MIB}\n")
    assert own_limit(tmp_path, groups) == 32 * MIB


@pytest.mark.parametrize(("files", "used"), [(V1, 618496), (V2, 450560)], ids=["v1", "v2"])
def test_container_limits_apply_and_page_cache_is_not_used_memory(
    tmp_path: Path, files: dict[str, str], used: int
) -> None:
    write(tmp_path, files)
    assert memory(tmp_path) == Memory(256 * MIB, used)
    assert memory(tmp_path).percent == 0.2


@pytest.mark.parametrize(
    "files",
    [
        {},
        {"memory.max": "max\n"},
        {"memory/memory.limit_in_bytes": "9223372036854771712\n"},
    ],
)
def test_machine_totals_apply_without_limits(tmp_path: Path, files: dict[str, str]) -> None:
    write(tmp_path, files)
    assert memory(tmp_path).total == psutil.virtual_memory().total


def test_shared_memory_counts_as_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In psutil 6.1, `used` leaves out shared memory."""
    machine = psutil.virtual_memory()._replace(total=1000 * MIB, used=100 * MIB, available=100 * MIB)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: machine)
    assert memory(tmp_path).percent == 90
