"""Tests the startup and exit of the server process."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import ServerCluster

pytestmark = pytest.mark.processes

BUSY = """
import sys, threading
from coordd.server import main
from coordd.server.runtime.worker_thread import WorkerThread

def run(arguments):
    WorkerThread("helper", lambda: None).run(threading.Event().wait, print, print)
    sys.stdout.write("last words")
    {end}

main.run = run
main.main()
"""


LIMITED = """
import resource
from coordd.server import main
_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (hard - 1, hard))
main.run(["--config", "nowhere"])
print(resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard))
"""


def test_server_raises_its_file_descriptor_limit() -> None:
    """Each connection needs a descriptor, and the soft limit is usually 1024."""
    process = subprocess.run([sys.executable, "-c", LIMITED], capture_output=True, timeout=60)
    assert process.stdout == b"True\n"


@pytest.mark.parametrize(("end", "code", "error"), [("return 3", 3, b""), ("1 / 0", 1, b"ZeroDivisionError")])
def test_exit_does_not_wait_for_the_worker_thread(end: str, code: int, error: bytes) -> None:
    process = subprocess.run([sys.executable, "-c", BUSY.format(end=end)], capture_output=True, timeout=60)
    assert (process.returncode, process.stdout) == (code, b"last words")
    assert error in process.stderr


FAILING = """
import errno, os, sys
from coordd.server import main

def run():
    import sqlite3
    from coordd.errors import StorageError
    from coordd.state.file.connections import storage_error

    def sqlite_fails(name, probe=errno.EIO):
        def refuse(*arguments):
            raise OSError(probe, "refused")
        os.posix_fallocate, error = refuse, sqlite3.OperationalError("failed")
        error.sqlite_errorname = name
        raise storage_error(error) from error

    {failure}

main.exit_with(lambda: main.run(["--config", sys.argv[1]], created=lambda daemon: setattr(daemon, "run", run)))
"""
TEMPORARY_FILE = (
    "db = sqlite3.connect(''); db.execute('PRAGMA cache_size = 1'); db.execute('CREATE TABLE t AS SELECT zeroblob(1e6)');"
    " files = [os.path.realpath(f'/proc/self/fd/{fd}') for fd in os.listdir('/proc/self/fd')];"
    " raise StorageError(next(f'in {os.path.dirname(file)}!' for file in files if file.endswith('(deleted)')))"
)


@pytest.mark.parametrize(
    ("failure", "code", "message"),
    [
        ("raise StorageError('out of memory') from MemoryError()", 1, "out of memory"),
        ("sqlite_fails('SQLITE_IOERR_NOMEM')", 1, "failed"),
        ("sqlite_fails('SQLITE_BUSY')", 4, "failed"),
        ("sqlite_fails('SQLITE_IOERR_WRITE', errno.EDQUOT)", 4, "raise the quota"),
        ("sqlite_fails('SQLITE_IOERR_WRITE')", 3, "check the disk"),
        pytest.param(TEMPORARY_FILE, 3, "data!", id="temporary files are in the data directory"),
    ],
)
def test_exit_code_is_3_only_for_damaged_or_failed_storage(
    tmp_path: Path, failure: str, code: int, message: str
) -> None:
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        command = [sys.executable, "-c", FAILING.format(failure=failure), str(cluster.servers[0].config)]
        process = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert process.returncode == code, process.stderr
    assert message in process.stdout + process.stderr


def test_sqlite_tmpdir_of_the_operator_is_kept(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        command = [sys.executable, "-c", FAILING.format(failure=TEMPORARY_FILE), str(cluster.servers[0].config)]
        environment = os.environ | {"SQLITE_TMPDIR": str(tmp_path)}
        process = subprocess.run(command, capture_output=True, text=True, timeout=60, env=environment)
    assert f"in {tmp_path}!" in process.stdout + process.stderr


SMALL_VOLUME = """
import sys
from coordd.server import main

def created(daemon):
    from coordd.server.runtime import autosize

    autosize.volume_bytes, autosize.DATABASE = lambda directory: 1 << 20, "missing"
    daemon.reload()
    daemon._manager.reloading = daemon.stop

main.exit_with(lambda: main.run(["--config", sys.argv[1]], created=created))
"""


def test_reload_survives_a_data_dir_on_too_small_a_volume(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        command = [sys.executable, "-c", SMALL_VOLUME, str(cluster.servers[0].config)]
        process = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert process.returncode == 0, process.stderr
    assert "not reloaded" in process.stderr
