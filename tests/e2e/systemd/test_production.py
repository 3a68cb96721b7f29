"""Runs docs/production.md and the sections that it links, after both ways of docs/install.md, with a real Prometheus."""

import json
import re
from pathlib import Path

import pytest

from tests.e2e.systemd import setup_guide
from tests.e2e.systemd.guide import NUMBERS, blocks, secret_in, set_up_cluster
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import installed_hosts
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "ip", "prometheus", "promtool"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]


def follow_checklist(hosts: dict[str, Container], *, by_hand: bool) -> str:
    """Run the blocks, and return their output."""
    printed = ""
    pages = ("production.md", "backup.md", "agents.md", "monitoring.md")
    for names, lines in (block for page in pages for block in blocks(page)):
        if not by_hand and re.search("upgrade_hold|backup", lines):
            continue  # steps 2 and 3
        lines = lines.replace("/usr/share/coordd", "/opt/coordd/share/coordd")  # as the page says for pip
        if placeholder := re.search(r"SECRET OF THE \w+ TOKEN", lines):
            lines = lines.replace(placeholder[0], secret_in(printed))
        printed += "".join(hosts[name].shell(lines) for name in names)
    return printed


def series(host: Container, query: str) -> list[dict[str, str]]:
    output = host.shell(f"promtool query instant -o json http://localhost:9090 '{query}' 2>/dev/null || echo []")
    return [sample["metric"] for sample in json.loads(output)]


@pytest.mark.parametrize("by_hand", [False, True])
def test_checklist_leads_to_a_closed_cluster_with_backups_and_alerts(
    by_hand: bool, programs: Path, tmp_path: Path
) -> None:
    with installed_hosts(tmp_path / "hosts", programs, NUMBERS) as hosts:
        (set_up_cluster if by_hand else setup_guide.set_up)(hosts)
        h1, saver = hosts["h1"], hosts["h1" if by_hand else "alpha"]
        assert "exit code 4 " in follow_checklist(hosts, by_hand=by_hand)
        assert "coordd-backup.timer" in saver.shell("systemctl list-timers")
        wait_for(lambda: ".log" in saver.shell("ls /var/lib/coordd-backups"), "the archived log")
        wait_for(lambda: len(series(h1, "up == 1")) == 3, "all three scrapes")
        wait_for(lambda: series(h1, "coordd_has_backup == 1"), "the backup in the metrics")
        wait_for(lambda: series(h1, 'coordd_service_instances{service="web"} == 1'), "the service in the metrics")

        hosts["gamma"].shell("systemctl stop coordd")
        wait_for(lambda: series(h1, 'ALERTS{alertname="CoorddNoFailureTolerance"}'), "a pending alert", timeout_s=180)
