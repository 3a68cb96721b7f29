"""Tests the settings that scale with the size of the volume and the memory."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import StorageError
from coordd.server.runtime import autosize
from coordd.server.runtime.autosize import fitted_to_memory
from coordd.server.settings import MIB, ServerSettings, StorageSettings
from coordd.settings.config import load
from coordd.storage.examine import DATABASE
from coordd.storage.reserve import reserve_bytes
from tests.support.server.builders import settings


def test_large_volume_keeps_the_settings(tmp_path: Path) -> None:
    usual = settings(tmp_path / "data")
    assert autosize.fitted(usual, 512 * MIB) == usual


@pytest.mark.parametrize("size", [24, 32, 64, 128, 256])
def test_small_volume_leaves_half_for_the_state_and_a_reserve_for_writes_in_flight(tmp_path: Path, size: int) -> None:
    fitted = autosize.fitted(settings(tmp_path / "data"), size * MIB)
    reserve = reserve_bytes(fitted.storage.reserve_mib * MIB, size * MIB)
    in_flight = fitted.raft.max_uncommitted_bytes
    assert 2 * (in_flight + fitted.storage.wal_limit_bytes) <= reserve
    assert reserve + fitted.raft.compact_after_bytes + 6 * fitted.storage.wal_limit_bytes <= size * MIB // 2


def test_too_small_volume_is_refused_only_for_a_new_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usual = settings(tmp_path / "data")
    monkeypatch.setattr(autosize, "volume_bytes", lambda directory: 16 * MIB)
    with pytest.raises(StorageError, match="on a volume of 16 MiB, and a server needs 24"):
        autosize.fitted_to_disk(usual)
    usual.data_dir.mkdir(exist_ok=True)
    (usual.data_dir / DATABASE).touch()
    assert autosize.fitted_to_disk(usual).storage.wal_limit_bytes == MIB // 2
    monkeypatch.setattr(autosize, "volume_bytes", lambda directory: 0)
    assert autosize.fitted_to_disk(usual) == usual


def test_missing_directory_is_measured_on_its_future_volume(tmp_path: Path) -> None:
    assert autosize.volume_bytes(tmp_path / "a" / "b") == autosize.volume_bytes(tmp_path) > 0


STARTED = """
import sys
from coordd.processes.cgroup import Memory
from coordd.errors import ConfigError
from coordd.server import daemon, main
from coordd.server.runtime import autosize

def start(settings, log, read_again, manager, parent):
    print(settings.storage.state_cache_mib, read_again().storage.state_cache_mib)
    raise ConfigError("this is enough")

autosize.memory = lambda: Memory(64 * 1024 * 1024, 0)
daemon.Daemon = start
main.run(["--config", sys.argv[1]])
"""


def sizes(given: ServerSettings, mib: int) -> tuple[int, int]:
    fitted = fitted_to_memory(given, mib * MIB)
    return fitted.storage.state_cache_mib, fitted.raft.memory_tail_bytes // MIB


def test_caches_scale_with_memory_up_to_their_settings() -> None:
    given = load(ServerSettings, Path(__file__).parents[4] / "configs" / "server.toml")
    assert sizes(given, 4096) == (256, 32)
    assert sizes(given, 256) == (64, 16)
    assert sizes(given, 16) == (8, 1)
    assert sizes(replace(given, storage=StorageSettings(state_cache_mib=16)), 256) == (16, 16)


@pytest.mark.slow
def test_caches_are_fitted_at_startup_and_reload(tmp_path: Path) -> None:
    file = tmp_path / "server.toml"
    file.write_text(
        f'name = "s1"\ncluster_name = "test"\ndata_dir = "{tmp_path}"\njoin = ["s1"]\nsecret = "{64 * "0"}"\n'
    )
    process = subprocess.run(
        [sys.executable, "-c", STARTED, file], capture_output=True, text=True, timeout=60, check=False
    )
    assert process.stdout == "16 16\n", process.stderr


def test_caches_are_fitted_if_meminfo_is_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    """coordd's systemd unit hides /proc/meminfo from the server."""
    monkeypatch.setattr("coordd.server.runtime.autosize.memory", Mock(side_effect=FileNotFoundError("/proc/meminfo")))
    given = load(ServerSettings, Path(__file__).parents[4] / "configs" / "server.toml")
    monkeypatch.setattr(autosize, "own_limit", lambda: 256 * MIB)
    assert sizes(given, 0) == (64, 16)
    monkeypatch.setattr("os.sysconf", {"SC_PHYS_PAGES": 128, "SC_PAGE_SIZE": MIB}.get)
    assert sizes(given, 0) == (32, 8)
