"""A server that can't start says why in one sentence that names the thing, ends with the right code, and touches nothing."""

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
from tests.e2e.cluster import ServerCluster, ServerProcess
from tests.e2e.disks.test_damage import into_file
from tests.support.waiting import wait_for

CONFIG, STORAGE, IN_USE = 2, 3, 4
NOBODY = 65534


def fingerprints(directory: Path) -> dict[str, str]:
    """Name → checksum of every file, but for a write-ahead log's index, which SQLite makes from the log at each start."""
    return {
        str(path.relative_to(directory)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in sorted(directory.rglob("*"))
        if path.is_file() and not path.name.endswith("-shm")
    }


def refused(server: ServerProcess, code: int, *words: str, user: int | None = None) -> None:
    """It must end with this code and a sentence with these words, and leave all its files as they were."""
    before = fingerprints(server.directory)
    # Everything is imported before the user changes: the interpreter itself may be out of another user's reach.
    become = f"import os, shutil, tempfile; os.setuid({user}); " if user else ""
    loaded = "import coordd.server.daemon, coordd.server.runtime.autosize"
    program = f"{loaded}; from coordd.server.main import main; {become}main()"
    command = [sys.executable, "-c", program, "--config", str(server.config)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    sentences = [line for line in done.stderr.splitlines() if line.startswith("coordd: ")]
    assert done.returncode == code, done.stderr
    assert len(sentences) == 1, done.stderr
    assert "Traceback" not in done.stderr
    for word in words:
        assert word in sentences[0]
    assert fingerprints(server.directory) == before


@pytest.fixture
def used(tmp_path: Path) -> Iterator[ServerProcess]:
    with once_served(tmp_path) as server:
        yield server


@contextlib.contextmanager
def once_served(directory: Path) -> Iterator[ServerProcess]:
    """A stopped server that has served, of a cluster of one."""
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


def test_an_unknown_setting(used: ServerProcess) -> None:
    edit(used, "cluster_name", "cluster_nane")
    refused(used, CONFIG, str(used.config), "cluster_nane", "nearest is cluster_name")


def test_a_setting_out_of_range(used: ServerProcess) -> None:
    used.config.write_text(used.config.read_text() + "\n[raft]\nheartbeat_ms = 1\n")
    refused(used, CONFIG, str(used.config), "raft.heartbeat_ms", "10 to 5000")


def test_no_key_file(used: ServerProcess) -> None:
    edit(used, str(used.directory / "key"), str(used.directory / "nokey"))
    refused(used, CONFIG, "nokey")


def test_a_key_file_that_others_may_read(used: ServerProcess) -> None:
    (used.directory / "key").chmod(0o644)
    refused(used, CONFIG, str(used.directory / "key"))


def test_another_servers_key(used: ServerProcess) -> None:
    (used.directory / "key").unlink()
    write_key_file(used.directory / "key", generate())
    refused(used, CONFIG, "key")


@pytest.mark.parametrize("which", ["raft_address", "client_address"])
def test_a_port_in_use(used: ServerProcess, which: str) -> None:
    address: str = getattr(used, which)
    with socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))):
        refused(used, IN_USE, address)


def test_data_dir_in_use(used: ServerProcess, tmp_path: Path) -> None:
    """Another process has it: the same folder under another configuration's ports."""
    with ServerCluster(tmp_path / "other", 1) as other:
        rival = other.servers[0]
        edit(rival, str(rival.data), str(used.data))
        used.start()
        used_ready(used)
        before = fingerprints(rival.directory)
        command = [sys.executable, "-c", "from coordd.server.main import main; main()", "--config", str(rival.config)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == IN_USE, done.stderr
        assert str(used.data) in done.stderr
        assert fingerprints(rival.directory) == before
        assert used.running
        assert used.stop() == 0


def used_ready(server: ServerProcess) -> None:
    wait_for(lambda: len(re.findall("event=ready", server.log)) >= 2, "the server to be ready again")


def test_data_dir_of_another_server(used: ServerProcess) -> None:
    used.config.write_text(used.config.read_text().replace('"s1"', '"other"'))
    refused(used, STORAGE, str(used.data), "belongs to server s1")


def test_data_dir_of_another_cluster(used: ServerProcess) -> None:
    edit(used, 'cluster_name = "test"', 'cluster_name = "elsewhere"')
    refused(used, CONFIG, str(used.data), "elsewhere")


def damage(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[content.rindex(b"x" * 50)] ^= 1
    path.write_bytes(content)


def test_a_damaged_log(used: ServerProcess) -> None:
    path = used.data / "raft.db"
    damage(path)
    refused(used, STORAGE, str(path), "damaged")


def test_a_log_that_is_gone(used: ServerProcess) -> None:
    (used.data / "raft.db").unlink()
    refused(used, STORAGE, str(used.data / "raft.db"), "missing")


def test_a_high_water_mark_that_is_gone(used: ServerProcess) -> None:
    (used.data / "high_water").write_bytes(b"\0" * 4608)
    refused(used, STORAGE, str(used.data / "high_water"))


def test_a_damaged_state(used: ServerProcess) -> None:
    [path] = used.data.glob("state-*.db")
    into_file(path)  # it was stopped during a checkpoint, perhaps
    damage(path)
    refused(used, STORAGE, str(path), "damaged")


def test_a_damaged_wal(tmp_path: Path) -> None:
    """Its header is gone, and with it entries that were acknowledged."""
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        cluster.bootstrap()
        server = cluster.servers[0]
        with cluster.client() as client:
            for _ in range(3):  # more than the journal holds, which else has them too
                client.kv_put("key", bytes(400_000))
        server.kill()
        wal = server.data / "raft.db-wal"
        content = bytearray(wal.read_bytes())
        assert len(content) > 32
        content[:32] = b"\xa5" * 32
        wal.write_bytes(content)
        refused(server, STORAGE, str(wal), "damaged")


@pytest.mark.needs("root")
@pytest.mark.parametrize("what", ["data", "key"])
def test_no_permission(what: str) -> None:
    """As a user who may read the configuration but not the data, or not the key. Not in pytest's own folders: each pytest that
    starts closes them to others.
    """
    with tempfile.TemporaryDirectory(prefix="coordd-test-") as open_to_all, once_served(Path(open_to_all)) as server:
        for directory in [server.directory, server.directory.parent, Path(open_to_all)]:
            directory.chmod(0o755)
        server.config.chmod(0o644)
        if what == "data":
            shutil.chown(server.directory / "key", NOBODY)
        refused(server, STORAGE if what == "data" else CONFIG, str(server.directory / what), user=NOBODY)
