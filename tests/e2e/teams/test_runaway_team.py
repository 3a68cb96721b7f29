"""One team writes as fast as it can, on the cluster of docs/install.md with the volumes that docs/teams.md recommends."""

import json
import os
import shutil
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.e2e.disks.disk import LoopDisk
from tests.e2e.manual.pages import snippet
from tests.e2e.systemd import setup_guide
from tests.e2e.systemd.guide import NUMBERS, SERVERS
from tests.e2e.systemd.hosts import Container, run
from tests.e2e.systemd.installed import installed_hosts
from tests.support.small_disk import free
from tests.support.waiting import wait_for

SECONDS = int(os.environ.get("COORDD_RUNAWAY_SECONDS", "60"))
VOLUME_MIB = 1024 + 2 * (64 + 64)
pytestmark = [
    pytest.mark.extended,
    pytest.mark.needs("mounts", "mkfs.ext4", "systemd-nspawn", "ip"),
    pytest.mark.timeout(900 + SECONDS),
    pytest.mark.xdist_group("hosts"),
]


def start(team: str, alpha: Container, host: Container) -> None:
    secret = alpha.shell(f"cat tokens/{team}-ci.token").strip()
    shutil.copy(Path(__file__).with_name("runaway.py"), host.root / "root")
    program = f"COORD_HTTP=127.0.0.1:8500 COORD_TOKEN_FILE=~/{team}.token /opt/coordd/bin/python runaway.py"
    host.shell(f"cd; install -m 600 /dev/stdin {team}.token <<< {secret}")
    host.shell(f"({program} {team} {SECONDS} &> {team}.log; mv {team}.log {team}.json) < /dev/null &")


def outcome(team: str, host: Container) -> dict[str, float]:
    wait_for((file := host.root / f"root/{team}.json").exists, f"the end of {team}'s program")
    print(team, text := file.read_text())
    return dict(json.loads(text))


def term(alpha: Container) -> str:
    return alpha.shell("coordctl info term")


def test_runaway_team_costs_the_other_no_write_no_lock_and_no_election(programs: Path, tmp_path: Path) -> None:
    with installed_hosts(tmp_path / "hosts", programs, NUMBERS) as hosts, ExitStack() as stack:
        volumes = [hosts[name].root / "var/lib/coordd" for name in SERVERS]
        for name, volume in zip(SERVERS, volumes, strict=True):
            hosts[name].close()
            (tmp_path / name).mkdir()
            stack.enter_context(LoopDisk(tmp_path / name, "data", VOLUME_MIB))
            volume.mkdir(exist_ok=True)
            run("mount", "--bind", str(tmp_path / name / "data"), str(volume))
            stack.callback(run, "umount", "--lazy", str(volume))
            stack.callback(hosts[name].close)
            hosts[name].boot()
            hosts[name].wait()
        setup_guide.set_up(hosts)
        alpha, h1 = hosts["alpha"], hosts["h1"]
        alpha.shell(f"cd\n{snippet('teams.md', 'Declare the teams')}\ncoordctl operator history on")
        before, least_free, deadline = term(alpha), VOLUME_MIB << 20, time.monotonic() + SECONDS
        for team in ("pay", "shop"):
            start(team, alpha, h1)
        while time.monotonic() < deadline:
            least_free = min(least_free, *map(free, volumes))
            time.sleep(0.2)
        print(f"at least {least_free >> 20} of {VOLUME_MIB} MiB were free")
        shop, pay = outcome("shop", h1), outcome("pay", h1)
        assert all(shop.get(name) for name in ("new", "overwrite", "delete", "QUOTA_EXCEEDED"))
        assert pay["stored"] == pay["written"] > 0
        assert term(alpha) == before
        assert "disk full" not in "".join(hosts[name].shell("journalctl --no-pager -u coordd") for name in SERVERS)
