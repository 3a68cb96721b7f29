"""Runs docs/production.md, its linked sections and docs/cron.md, after both ways of docs/install.md, with a real Prometheus.

The cluster of `coordctl setup` also runs docs/login.md.
"""

import json
import re
from pathlib import Path

import pytest

from tests.e2e.state_files import corrupt
from tests.e2e.systemd import cron_guide, login_guide, setup_guide
from tests.e2e.systemd.guide import NUMBERS, SERVERS, blocks, secret_in, set_up_cluster
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import installed_hosts
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "ip", "prometheus", "promtool", "nft", "cron", "curl"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]


def follow_checklist(hosts: dict[str, Container], *, by_hand: bool) -> str:
    """Run the blocks, and return their output."""
    printed = ""
    pages = ("production.md", "backup.md", "agents.md", "monitoring.md")
    for names, lines in (block for page in pages for block in blocks(page)):
        if not by_hand and re.search("backup(?!s: hourly)", lines):
            continue  # the setup has enabled backups
        lines = lines.replace("/usr/share/coordd", "/opt/coordd/share/coordd")  # as the page says for pip
        if placeholder := re.search(r"SECRET OF THE \w+ TOKEN", lines):
            lines = lines.replace(placeholder[0], secret_in(printed))
        printed += "".join(hosts[name].shell(lines) for name in names)
    return printed


def series(host: Container, query: str) -> list[dict[str, str]]:
    output = host.shell(f"promtool query instant -o json http://localhost:9090 '{query}' 2>/dev/null || echo []")
    return [sample["metric"] for sample in json.loads(output)]


def open_ports(host: Container, source: str, server: Container) -> list[int]:
    """Return the server's ports that accept a connection from one of the host's addresses."""
    connect = (
        f"import socket, sys; socket.create_connection(('{server.address}', int(sys.argv[1])), 30, ('{source}', 0))"
    )
    printed = host.shell(
        f'for port in 8310 8311 8312; do python3 -c "{connect}" $port 2>/dev/null && echo $port; done; :'
    )
    return [int(port) for port in printed.split()]


def assert_firewall_admits_only_listed_hosts(hosts: dict[str, Container]) -> None:
    alpha, beta, h1, outside = hosts["alpha"], hosts["beta"], hosts["h1"], "10.0.1.21"
    h1.shell(f"ip address add {outside}/32 dev host0")
    alpha.shell(f"ip route add {outside} dev host0")
    assert open_ports(h1, outside, alpha) == []
    alpha.shell("nft flush ruleset")
    assert open_ports(h1, outside, alpha) == [8310, 8311, 8312]
    alpha.shell("systemctl is-enabled nftables; systemctl restart nftables")  # as at boot
    assert open_ports(h1, outside, alpha) == []
    assert open_ports(h1, h1.address, alpha) == [8311, 8312]
    assert open_ports(beta, beta.address, alpha) == [8310, 8311, 8312]


def assert_damaged_row_is_repaired(hosts: dict[str, Container]) -> None:
    """Let a backup read a damaged row on the leader before a scrub does."""
    alpha, value = hosts["alpha"], "intact" * 10
    alpha.shell(f"coordctl kv put victim {value}")
    for name in SERVERS:  # a clean stop also writes the row to the state file
        hosts[name].shell("systemctl set-environment COORDD_STORAGE_SCRUB_INTERVAL_S=3600; systemctl restart coordd")
    roles = wait_for(lambda: "leader" in (seen := setup_guide.voters(alpha)).values() and seen, "a leader")
    leader = next(hosts[name] for name, role in roles.items() if role == "leader")
    data = leader.root / "var/lib/coordd"
    corrupt(next(data.glob("state-*.db")), value.encode())
    alpha.shell("coordctl backup save ~/first.snap || true")
    wait_for((data / "damaged-state.db").exists, "the repair")
    assert leader.shell("systemctl show -P NRestarts coordd").strip() == "1"
    wait_for(
        lambda: "saved" in alpha.shell("coordctl backup save ~/second.snap &> /dev/null && echo saved; :"), "a backup"
    )
    wait_for(lambda: leader.shell(f"grep -ls {value} /var/lib/coordd/state-* || true").strip(), "the fetched row")
    assert alpha.shell("coordctl kv get victim").strip() == value


@pytest.mark.parametrize("by_hand", [False, True])
def test_checklist_leads_to_a_closed_cluster_with_backups_and_alerts(
    by_hand: bool, programs: Path, tmp_path: Path
) -> None:
    with installed_hosts(tmp_path / "hosts", programs, NUMBERS) as hosts:
        (set_up_cluster if by_hand else setup_guide.set_up)(hosts)
        h1, saver = hosts["h1"], hosts["h1" if by_hand else "alpha"]
        assert "exit code 4 " in follow_checklist(hosts, by_hand=by_hand)
        assert_firewall_admits_only_listed_hosts(hosts)
        cron_guide.set_up(hosts["alpha"], h1)
        assert "coordd-backup.timer" in saver.shell("systemctl list-timers")
        wait_for(lambda: ".log" in saver.shell("ls /var/lib/coordd-backups"), "the archived log")
        wait_for(lambda: len(series(h1, "up == 1")) == 3, "all three scrapes")
        wait_for(lambda: series(h1, "coordd_has_backup == 1"), "the backup in the metrics")
        wait_for(lambda: series(h1, 'coordd_service_instances{service="web"} == 1'), "the service in the metrics")
        if not by_hand:
            login_guide.follow(hosts, tmp_path)
            assert_damaged_row_is_repaired(hosts)

        hosts["gamma"].shell("systemctl stop coordd")
        wait_for(lambda: series(h1, 'ALERTS{alertname="CoorddNoFailureTolerance"}'), "a pending alert", timeout_s=180)
        cron_guide.assert_job_runs_once(h1)
