"""The metric `backup_age_seconds` on three servers that deny by default, with backups through an agent."""

import os
import subprocess
import sys
import urllib.request
from pathlib import Path

from tests.support.agents import AgentProcess, coordctl_output, run_coordctl
from tests.support.cluster import ServerCluster, put
from tests.support.launchers import shift_clock
from tests.support.waiting import TIMEOUT_S, wait_for

DAY = 86_400


def create_tokens(cluster: ServerCluster, directory: Path) -> dict[str, Path]:
    files = {name: directory / name for name in ("root", "backup", "reader", "host")}
    run_coordctl(cluster, "acl", "bootstrap", "--out", files["root"])
    policies = {"backup": 'acl = "write"', "reader": 'acl = "read"', "host": 'node_prefix "" { policy = "write" }'}
    for name, rules in policies.items():
        acl = ("--token-file", files["root"], "acl")
        run_coordctl(cluster, *acl, "policy", "write", name, rules)
        run_coordctl(cluster, *acl, "token", "create", "--policy", name, "--out", files[name])
    return files


def test_age_survives_restarts_and_restores_and_only_a_backup_resets_it(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster") as cluster, AgentProcess(cluster, "h1") as agent:
        cluster.bootstrap()
        tokens = create_tokens(cluster, tmp_path)
        root = tokens["root"].read_text().strip()
        agent.configure(f'token_file = "{tokens["host"]}"')
        agent.start(registers=False)

        def coordctl(token: str, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
            command = [sys.executable, "-m", "coordd_cli.main", "--token-file", str(tokens[token]), *arguments]
            environment = cluster.environment | {"COORD_SERVERS": "", "COORD_AGENT": f"ipc://{agent.socket}"}
            environment["COORD_TIMEOUT_S"] = f"{TIMEOUT_S:g}"
            return subprocess.run(command, env=environment, input=stdin, capture_output=True, check=False)

        def wait_for_age(days: int, *, has_backup: bool) -> None:
            def reported() -> set[tuple[int, bool]]:
                infos = (cluster.metrics(server, root) for server in cluster.servers)
                return {(round(info.get("backup_age_seconds", -DAY) / DAY), info.get("has_backup")) for info in infos}

            wait_for(lambda: reported() == {(days, has_backup)}, f"an age of {days} days")
            autopilot = coordctl("root", "operator", "autopilot")
            assert autopilot.returncode == 0, autopilot.stderr
            assert (b"no backup" in autopilot.stderr) == (not has_backup)
            assert (b"hours old" in autopilot.stderr) == (has_backup and days > 1)

        def restart_on_day(day: int) -> None:
            for server in cluster.servers:
                server.kill()
            for server in cluster.servers:
                server.start([shift_clock(day * DAY)])
            wait_for(lambda: coordctl("root", "kv", "put", "day", str(day)).returncode == 0, "a write")

        wait_for_age(0, has_backup=False)
        restart_on_day(2)
        assert coordctl("reader", "backup", "save", "-").returncode == 4
        wait_for_age(2, has_backup=False)
        saved = coordctl("backup", "backup", "save", "-")
        wait_for_age(0, has_backup=True)

        restart_on_day(5)
        assert coordctl("reader", "backup", "restore", "-", stdin=saved.stdout).returncode == 4
        restored = coordctl("backup", "backup", "restore", "-", stdin=saved.stdout)
        assert restored.returncode == 0, restored.stderr
        assert b"setup backups" not in restored.stderr
        assert coordctl("root", "acl", "token", "create", "--policy", "backup").returncode == 0
        assert b"setup backups" in coordctl("backup", "backup", "restore", "-", stdin=saved.stdout).stderr
        assert coordctl("root", "kv", "get", "day").stdout.strip() == b"2"
        cluster.converged(root)
        wait_for_age(3, has_backup=True)

        headers = {"X-Consul-Token": tokens["backup"].read_text().strip()}
        request = urllib.request.Request(f"{agent.http}/v1/snapshot", headers=headers)
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
            response.read()
        wait_for_age(0, has_backup=True)


def test_aborted_download_is_not_recorded(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 1) as cluster, AgentProcess(cluster, "h1") as agent:
        cluster.bootstrap()
        agent.start()
        with cluster.client() as client:
            for number in range(40):  # more than the sockets can buffer
                put(client, f"key{number}", os.urandom(500_000))
        with urllib.request.urlopen(f"{agent.http}/v1/snapshot", timeout=TIMEOUT_S) as response:
            response.read(1000)
        run_coordctl(cluster, "kv", "put", "later", "1", agent=agent)
        assert not cluster.metrics(cluster.leader())["has_backup"]


def test_stale_backup_without_a_leader_succeeds_with_a_warning(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster") as cluster:
        cluster.bootstrap()
        cluster.converged()
        for server in (cluster.leader(), cluster.followers()[0]):
            server.kill()
        assert "the backup is complete, but" in coordctl_output(cluster, "backup", "save", "--stale", tmp_path / "a")
