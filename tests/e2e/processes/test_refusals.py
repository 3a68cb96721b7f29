"""Tests that a server that can't start prints one message with the cause, exits with the right code, and changes no file."""

import contextlib
import hashlib
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.transport.security import generate, write_key_file
from tests.e2e.state_files import checkpoint
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.waiting import TIMEOUT_S, wait_for

CONFIG, STORAGE, IN_USE = 2, 3, 4
NOBODY = 65534


def fingerprints(directory: Path) -> dict[str, str]:
    """Return the checksum of each file, except WAL indexes, which SQLite rebuilds at each start."""
    return {
        str(path.relative_to(directory)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in sorted(directory.rglob("*"))
        if path.is_file() and not path.name.endswith("-shm")
    }


def assert_refuses_to_start(server: ServerProcess, code: int, *words: str, user: int | None = None) -> None:
    """Check the exit code and the words of the message, and that all files are unchanged."""
    before = fingerprints(server.directory)
    # Import everything before setuid, since the other user may be unable to read the interpreter's files.
    become = f"import os, shutil, tempfile; os.setuid({user}); " if user else ""
    loaded = "import coordd.server.daemon, coordd.server.runtime.autosize"
    program = f"{loaded}; from coordd.server.main import main; {become}main()"
    command = [sys.executable, "-c", program, "--config", str(server.config)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    messages = [line for line in done.stderr.splitlines() if line.startswith("coordd: ")]
    assert done.returncode == code, done.stderr
    assert len(messages) == 1, done.stderr
    assert "Traceback" not in done.stderr
    for word in words:
        assert word in messages[0]
    assert fingerprints(server.directory) == before


@pytest.fixture
def used(tmp_path: Path) -> Iterator[ServerProcess]:
    with once_served(tmp_path) as server:
        yield server


@contextlib.contextmanager
def once_served(directory: Path) -> Iterator[ServerProcess]:
    """Yield the stopped server of a single-server cluster that has some keys."""
    with ServerCluster(directory / "cluster", 1) as cluster:
        cluster.bootstrap()
        with cluster.client() as client:
            for number in range(20):
                client.kv_put(f"key{number}", b"x" * 100)
        server = cluster.servers[0]
        assert server.stop() == 0
        yield server


def edit(server: ServerProcess, old: str, new: str) -> None:
    text = server.config.read_text()
    assert old in text
    server.config.write_text(text.replace(old, new, 1))


def test_unknown_setting(used: ServerProcess) -> None:
    edit(used, "cluster_name", "cluster_nane")
    assert_refuses_to_start(used, CONFIG, str(used.config), "cluster_nane", "nearest is cluster_name")


def test_setting_out_of_range(used: ServerProcess) -> None:
    used.config.write_text(used.config.read_text() + "\n[raft]\nheartbeat_ms = 1\n")
    assert_refuses_to_start(used, CONFIG, str(used.config), "raft.heartbeat_ms", "10 to 5000")


def test_no_key_file(used: ServerProcess) -> None:
    edit(used, str(used.directory / "key"), str(used.directory / "nokey"))
    assert_refuses_to_start(used, CONFIG, "nokey")


def test_key_file_that_others_may_read(used: ServerProcess) -> None:
    (used.directory / "key").chmod(0o644)
    assert_refuses_to_start(used, CONFIG, str(used.directory / "key"))


def test_another_servers_key(used: ServerProcess) -> None:
    (used.directory / "key").unlink()
    write_key_file(used.directory / "key", generate())
    assert_refuses_to_start(used, CONFIG, "key")


@pytest.mark.parametrize("which", ["raft_address", "client_address"])
def test_port_in_use(used: ServerProcess, which: str) -> None:
    address: str = getattr(used, which)
    with socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))):
        assert_refuses_to_start(used, IN_USE, address)


def test_data_dir_in_use(used: ServerProcess, tmp_path: Path) -> None:
    """A second configuration with other ports names the data directory of a running server."""
    with ServerCluster(tmp_path / "other", 1) as other:
        rival = other.servers[0]
        edit(rival, str(rival.data), str(used.data))
        used.start()
        wait_for_second_start(used)
        before = fingerprints(rival.directory)
        done = rival.run()
        assert done.returncode == IN_USE, done.stderr
        assert str(used.data) in done.stderr
        assert fingerprints(rival.directory) == before
        assert used.running
        assert used.stop() == 0


def wait_for_second_start(server: ServerProcess) -> None:
    wait_for(lambda: len(re.findall("event=ready", server.log)) >= 2, "the server to be ready again")


def test_data_dir_of_another_server(used: ServerProcess) -> None:
    used.config.write_text(used.config.read_text().replace('"s1"', '"other"'))
    assert_refuses_to_start(used, STORAGE, str(used.data), "belongs to server s1")


def test_data_dir_of_another_cluster(used: ServerProcess) -> None:
    edit(used, 'cluster_name = "test"', 'cluster_name = "elsewhere"')
    assert_refuses_to_start(used, CONFIG, str(used.data), "elsewhere")


def damage(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[content.rindex(b"x" * 50)] ^= 1
    path.write_bytes(content)


def test_damaged_log(used: ServerProcess) -> None:
    path = used.data / "raft.db"
    damage(path)
    assert_refuses_to_start(used, STORAGE, str(path), "damaged")


def test_missing_log(used: ServerProcess) -> None:
    (used.data / "raft.db").unlink()
    assert_refuses_to_start(used, STORAGE, str(used.data / "raft.db"), "missing")


def test_zeroed_high_water_mark(used: ServerProcess) -> None:
    (used.data / "high_water").write_bytes(b"\0" * 4608)
    assert_refuses_to_start(used, STORAGE, str(used.data / "high_water"))


def test_damaged_state(used: ServerProcess) -> None:
    [path] = used.data.glob("state-*.db")
    checkpoint(path)  # it may have been stopped during a checkpoint
    damage(path)
    assert_refuses_to_start(used, STORAGE, str(path), "damaged")


def test_damaged_wal(tmp_path: Path) -> None:
    """Destroying the WAL's header loses acknowledged entries."""
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        cluster.bootstrap()
        server = cluster.servers[0]
        with cluster.client() as client:
            for _ in range(3):  # more than fits into the journal, which would have a copy
                client.kv_put("key", bytes(400_000))
        server.kill()
        wal = server.data / "raft.db-wal"
        content = bytearray(wal.read_bytes())
        assert len(content) > 32
        content[:32] = b"\xa5" * 32
        wal.write_bytes(content)
        assert_refuses_to_start(server, STORAGE, str(wal), "damaged")


@pytest.mark.needs("root")
@pytest.mark.parametrize("unreadable", ["data", "key"])
def test_no_permission(unreadable: str) -> None:
    """The user may read the configuration, but not the data or the key. pytest makes its own directories private."""
    with tempfile.TemporaryDirectory(prefix="coordd-test-") as open_to_all, once_served(Path(open_to_all)) as server:
        for directory in [server.directory, server.directory.parent, Path(open_to_all)]:
            directory.chmod(0o755)
        server.config.chmod(0o644)
        if unreadable == "data":
            shutil.chown(server.directory / "key", NOBODY)
        assert_refuses_to_start(
            server, STORAGE if unreadable == "data" else CONFIG, str(server.directory / unreadable), user=NOBODY
        )
