"""Tests how servers and coordctl handle signals, closed streams, and being process 1 of a container."""

import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.processes.children import program
from coordd.testing.programs import LocalProgram
from coordd.transport.security import generate, write_key_file
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.launchers import command_launcher
from tests.support.mounts import OWN_MOUNTS
from tests.support.waiting import TIMEOUT_S, wait_for

UNUSED_SIGNALS = [signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGIO, signal.SIGRTMIN]
LOCK = ["lock", "a", "--ttl", "1h", "--"]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ServerCluster]:
    # One test appends the table [clients], so the configuration must not have it.
    with ServerCluster(tmp_path / "cluster", 1, 'log_level = "warning"\n', fails_nodes=True) as cluster:
        cluster.bootstrap()
        yield cluster


def hang_up(server: ServerProcess, *expected: str) -> None:
    before = len(server.log)
    server.signal(signal.SIGHUP)
    wait_for(lambda: all(text in server.log[before:] for text in expected), f"{expected} in the log")


def test_sighup_applies_reloadable_settings_and_names_the_others(cluster: ServerCluster) -> None:
    (server,) = cluster.servers
    text = server.config.read_text().replace('log_level = "warning"', 'log_level = "info"')
    server.config.write_text(text + "[clients]\nbeat_interval_ms = 1500\n[raft]\nelection_ms = 400\npriority = 7\n")
    hang_up(
        server,
        'changed="log_level raft.priority clients.heartbeat_interval_ms"',
        "restart",
        "settings=raft.election_ms",
    )
    hang_up(server, "event=reloaded", "changed=nothing", "settings=raft.election_ms")
    with cluster.client(timeout=TIMEOUT_S) as client:
        assert client.kv_put("a", b"b").ok


def test_sighup_with_an_invalid_file_changes_nothing(cluster: ServerCluster) -> None:
    (server,) = cluster.servers
    server.config.write_text(server.config.read_text() + "[limits]\nwatches = 1\n")
    hang_up(server, "not reloaded", "limits.watches")
    text = server.config.read_text().partition("[limits]")[0]
    server.config.write_text(text + "[audit]\nfile = 'none/audit.log'\n")  # this would prevent the next start
    hang_up(server, "not reloaded", "audit.file")
    assert cluster.leader() is server


def test_sighup_logs_that_a_new_key_pair_needs_a_restart(cluster: ServerCluster) -> None:
    (server,) = cluster.servers
    (server.directory / "key").unlink()
    write_key_file(server.directory / "key", generate())
    hang_up(server, "only after a restart", "another key pair")


def test_unused_signals_do_not_stop_a_server(cluster: ServerCluster) -> None:
    (server,) = cluster.servers
    for number in UNUSED_SIGNALS:
        server.signal(number)
    with cluster.client(timeout=TIMEOUT_S) as client:
        assert client.kv_put("a", b"b").ok
    assert server.stop() == 0


@pytest.mark.needs("mounts")
def test_coordctl_as_pid_1_reaps_orphans(cluster: ServerCluster, tmp_path: Path) -> None:
    orphan = "(sleep 0.1 & echo $! >orphan); while test -e /proc/$(cat orphan); do sleep 0.05; done; echo collected"
    unshare = [*OWN_MOUNTS, "--pid", "--fork", "--mount-proc", "--kill-child"]
    done = subprocess.run(
        [*unshare, *program("coordctl"), *LOCK, "sh", "-c", orphan],
        env=cluster.environment,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "collected\n"), done.stderr


@pytest.mark.needs("mounts")
def test_server_as_pid_1_stops_on_sigterm(cluster: ServerCluster) -> None:
    (server,) = cluster.servers
    assert server.stop() == 0
    before = len(server.log)
    unshare = [*OWN_MOUNTS, "--pid", "--fork", "--mount-proc", "--kill-child"]
    with (server.directory / "log").open("ab") as log:
        process = subprocess.Popen([*unshare, *program("coordd"), "--config", str(server.config)], stderr=log)
    try:
        wait_for(lambda: (cluster.info(server) or {}).get("role") == "leader", "it to lead")
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        subprocess.run(["kill", "-TERM", *children], check=True)
        assert process.wait(TIMEOUT_S) == 0, server.log[before:]
    finally:
        process.kill()
        process.wait()


@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
def test_locked_command_runs_with_closed_streams(cluster: ServerCluster, tmp_path: Path, closed: str) -> None:
    command = [*program("coordctl"), *LOCK, "sh", "-c", "echo done >file"]
    script = f'exec "$@" {closed}'
    result = subprocess.run(
        ["sh", "-c", script, "sh", *command], env=cluster.environment, cwd=tmp_path, timeout=TIMEOUT_S
    )
    assert (result.returncode, (tmp_path / "file").read_text()) == (0, "done\n")


def test_server_starts_with_closed_streams(cluster: ServerCluster) -> None:
    """A database could otherwise get file descriptor 2, and log lines would be written into it."""
    (server,) = cluster.servers
    assert server.stop() == 0
    command = [*program("coordd"), "--config", str(server.config)]
    server.launcher = command_launcher(["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *command])
    LocalProgram.start(server)
    assert cluster.leader() is server
    assert server.stop() == 0
