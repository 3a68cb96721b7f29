"""The backup steps of a setup on a real cluster, with files in a temporary directory and the units' commands
as child processes. tests/e2e/systemd runs them under systemd."""

import json
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import ConfigError, ConflictError, TimedOutError
from coordd.processes.children import program
from coordd.transport.security import ClusterSecret
from coordd_cli.access.token_names import accessor_of
from coordd_cli.core import layout
from coordd_cli.setup import backups, cluster, host, plan
from coordd_cli.setup.run import Run
from coordd_cli.setup.tickets import ServerTicket
from tests.support.agents import coordctl_output, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.needs("root", "rclone")


class Units:
    def __init__(self, servers: ServerCluster) -> None:
        self.servers = servers
        self.enabled: set[str] = set()
        self.follower: subprocess.Popen[bytes] | None = None

    def enable(self, unit: str) -> None:
        self.enabled.add(unit)
        if unit.endswith(".service"):
            self.start(unit)

    def start(self, unit: str) -> None:
        settings = (Path(__file__).parents[3] / "systemd" / unit).read_text()
        environment = self.servers.environment | {"KEEP": "48", "RCLONE_CONFIG": str(backups.RCLONE_CONFIG)}
        for file in (layout.BACKUP_ENV, backups.COPY_ENV):
            environment |= backups._variables(file) if f"/{file.name}\n" in settings else {}
        arguments = settings.split("bin/coordctl")[1].splitlines()[0]
        arguments = arguments.replace("/var/lib/coordd-backups", str(layout.BACKUPS))
        command = ["sh", "-c", f"exec {shlex.join(program('coordctl'))} {arguments}"]
        layout.BACKUPS.mkdir(exist_ok=True)
        if "Type=oneshot" in settings:
            subprocess.run(command, env=environment, check=True, timeout=TIMEOUT_S)
        else:
            self.stop()
            self.follower = subprocess.Popen(command, env=environment)

    def stop(self) -> None:
        if self.follower:
            self.follower.kill()
            self.follower.wait()


@pytest.fixture
def units(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Units]:
    in_plan = ("BACKUP_ENV", "BACKUP_TOKEN", "PENDING_TOKEN")
    paths = {layout: ("BACKUPS", *in_plan), plan: in_plan, backups: ("COPY_ENV", "RCLONE_CONFIG")}
    for module, names in paths.items():
        for name in names:
            monkeypatch.setattr(module, name, tmp_path / getattr(module, name).name)
    with ServerCluster(tmp_path / "cluster") as servers:
        servers.bootstrap()
        run_coordctl(servers, "acl", "bootstrap", "--out", tmp_path / "root.token")
        for module in (plan, cluster):
            monkeypatch.setattr(module, "join_ports", lambda _: servers.environment["COORD_SERVERS"].split(","))
        fake = Units(servers)
        functions = {"enable": fake.enable, "start": fake.start, "restart": fake.start, "has_systemd": lambda: True}
        functions |= {"is_enabled": fake.enabled.__contains__, "is_installed": bool, "has_failed": lambda _: False}
        for name, function in functions.items():
            monkeypatch.setattr(host, name, function)
        monkeypatch.setattr(host, "read_facts", lambda _: Mock(root_token=tmp_path / "root.token", settings={}))
        ticket = ServerTicket("test", ("alpha=127.0.0.1",), ClusterSecret.generate())
        monkeypatch.setattr(plan, "stored_ticket", lambda _: ticket)
        monkeypatch.setattr(cluster, "via_loopback", lambda ticket, _: ticket)
        yield fake
        fake.stop()


def set_up(copy_to: str = "", *, dry_run: bool = False) -> bool:
    run = Run(Mock(resolved=Mock(read_token=str)), dry_run=dry_run)
    backups.set_up_backups(run, copy_to)
    return bool(run.result["changed"])


def test_backup_host_gets_copies_and_is_repaired(units: Units, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def as_root(*arguments: str) -> str:
        return coordctl_output(units.servers, "--token-file", str(tmp_path / "root.token"), *arguments)

    with pytest.raises(ConfigError, match="does not exist"):
        set_up("offsite:prod")
    assert set_up(dry_run=True)
    assert not list(tmp_path.glob("*backup*"))
    assert (set_up(), set_up()) == (True, False)

    layout.BACKUP_ENV.write_text(edited := layout.BACKUP_ENV.read_text() + "KEEP=5\n")
    backups.RCLONE_CONFIG.write_text(f"[offsite]\ntype = alias\nremote = {tmp_path}/remote\n")
    index = json.loads(as_root("kv", "put", "a", "archived", "--output", "json"))["index"]
    assert (set_up("offsite:prod"), set_up("offsite:prod")) == (True, False)
    assert as_root("backup", "show", str(tmp_path / "remote/prod"), "a", "--at", str(index)) == "archived"
    with pytest.raises(ConfigError, match="edit or delete"):
        set_up("offsite:other")

    run = Run(Mock(resolved=Mock(read_token=str)))
    backups.set_up_backups(run)
    assert "may be unencrypted" in str(run.say.mock_calls)
    restored = ServerTicket("test", (), ClusterSecret.generate(), restored=run.result["cluster_id"])
    units.enabled.remove("coordd-backup-copy.timer")  # as on a new host, after /etc/coordd was put back
    backups.ensure_backups(run, restored, restored.restored)
    assert "copies are off" in str(run.say.mock_calls)

    revoked = layout.BACKUP_TOKEN.read_text().strip()
    as_root("acl", "token", "delete", accessor_of(revoked))
    with pytest.raises(ConflictError, match="coordctl setup backups"):
        backups.ensure_backups(run, ServerTicket("test", (), restored.secret), restored.restored)
    assert set_up()
    assert layout.BACKUP_TOKEN.read_text().strip() != revoked
    assert layout.BACKUP_ENV.read_text() == edited

    units.stop()
    monkeypatch.setattr(backups, "_LOG_S", 1.0)
    with pytest.raises(TimedOutError, match="has not advanced"):
        set_up()
    with pytest.raises(TimedOutError, match="has not advanced"):
        backups.ensure_backups(Run(Mock()), restored, restored.restored)
