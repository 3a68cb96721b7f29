"""The Debian package on four clean hosts with systemd and no network: installation, upgrade and removal.

The tests are the steps of one history, and run in order. `.ci/run release` runs them.
"""

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.systemd import setup_guide
from tests.e2e.systemd.debian import NEW, OLD, apt, build_package, install_debian
from tests.e2e.systemd.guide import NUMBERS, blocks, blocks_after, first_block, public_key_in, secret_in, set_up_cluster
from tests.e2e.systemd.hosts import Container, hosts
from tests.e2e.systemd.installed import copy_sources, installed_hosts
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.extended,
    pytest.mark.needs("mounts", "systemd-nspawn", "ip", "make", "mmdebstrap"),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("hosts"),
]

UNITS = {"alpha": "coordd", "beta": "coordd", "gamma": "coordd", "h1": "coordd-agent"}
BUILDS = "/usr/lib/coordd/builds"
CHECKSUMS = "find {} -type f -exec sha256sum {{}} + | sort"
SINGLE_SERVER = """cluster_name = "prod"
expect = 1
auto_bootstrap = true
join = ["alpha=10.0.0.1"]
secret_file = "cluster.secret"
"""
Hosts = dict[str, Container]


@pytest.fixture(scope="module")
def debian(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield a minimal installation of this machine's distribution, with the two builds in /srv."""
    root, clone = tmp_path_factory.mktemp("debian"), tmp_path_factory.mktemp("clone")
    install_debian(root)
    copy_sources(clone)
    for commits in (OLD, NEW):
        build_package(clone, root, commits)
    yield root
    shutil.rmtree(root)


@pytest.fixture(scope="module")
def site(debian: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with hosts(tmp_path_factory.mktemp("package") / "hosts", [str(debian)], NUMBERS) as containers:
        yield containers


def main_pid(host: Container) -> int:
    return int(host.shell(f"systemctl show -P MainPID {UNITS[host.name]}"))


def builds(host: Container) -> list[str]:
    return sorted(map(commits_in, host.shell(f"ls {BUILDS}").split()))


def running(host: Container) -> list[str]:
    """Return the build of each process of the user coordd."""
    return [commits_in(line) for line in host.shell("ps -ww -u coordd -o args= || true").splitlines() if ".dev" in line]


def commits_in(text: str) -> str:
    return text.partition(".dev")[2].partition("+")[0]


def wait_for_value(host: Container) -> None:
    wait_for(lambda: host.shell("coordctl kv get hot/color || true").strip() == "red", "the stored value")


@pytest.mark.parametrize(
    ("replacement", "problem"),
    [
        ("true", "that file does not exist"),
        ("ln -s /usr/bin/python3 {python}", "that is Python 3."),
        ("install -m 700 {python}.kept {python}", "an ordinary user can't run it"),
    ],
)
def test_host_without_the_interpreter_is_refused(site: Hosts, replacement: str, problem: str) -> None:
    h1, python = site["h1"], Path(sys.executable).resolve()
    h1.shell(f"mv {python} {python}.kept; {replacement.format(python=python)}")
    printed = apt(h1, f"! {blocks()[0][1]}")
    h1.shell(f"mv {python}.kept {python}")
    assert f"at {python}, but {problem}" in printed
    assert h1.shell("find /usr /etc -name '*coordd*'; getent passwd coordd || true").strip() == ""


def test_installation_starts_and_enables_nothing(site: Hosts) -> None:
    site["h1"].shell("install -d -m 750 /etc/coordd; install -m 644 /dev/null /etc/coordd/early.key")
    for host in site.values():
        assert "overrides" not in apt(host, blocks()[0][1], OLD)
        assert host.shell("systemctl list-units --no-legend 'coordd*'").strip() == ""
        host.shell("systemctl preset coordd coordd-agent coordd-backup-log coordd-backup.timer")  # as in a first boot
        assert host.shell("find /etc/systemd -name 'coordd*'").strip() == ""
        assert host.shell("stat -c '%a %U %G' /etc/coordd").split() == ["755", "root", "coordd"]
    assert site["h1"].shell("stat -c %a /etc/coordd/early.key").strip() == "640", "the key stays private"


def test_package_has_extras_examples_and_completion(site: Hosts) -> None:
    h1 = site["h1"]
    assert h1.shell("dpkg --verify coordd | grep -v /usr/share/doc/ || true").strip() == ""
    assert h1.shell("find /usr/lib/coordd ! -type l '(' ! -user root -o -perm /022 -o ! -perm -004 ')'").strip() == ""
    h1.shell(f"{BUILDS}/*/bin/python -c 'import google.protobuf, jwt'")
    h1.shell("(cd /usr/share/coordd && ls agent.toml server.toml services.d grafana.json prometheus-rules.yml)")
    h1.shell("source /usr/share/bash-completion/completions/coordctl; complete -p coordctl")
    h1.shell("perl -c /etc/needrestart/conf.d/coordd.conf")
    h1.shell("systemd-analyze verify --man=no /usr/lib/systemd/system/coordd*")


def test_install_guide_leads_to_a_cluster_with_a_service(site: Hosts) -> None:
    set_up_cluster(site)
    wait_for(lambda: "10.0.0.21" in site["h1"].shell("coordctl resolve web.service.coord || true"), "web to be found")
    site["alpha"].shell("coordctl kv put hot/color red")


def test_upgrade_restarts_nothing(site: Hosts) -> None:
    install = first_block("upgrade.md", "Upgrade").splitlines()[0]
    for host in site.values():
        pid = main_pid(host)
        apt(host, install)
        assert commits_in(host.shell("coordctl version")) == NEW
        assert (main_pid(host), set(running(host))) == (pid, {OLD})


def test_reinstallation_keeps_the_build_of_a_running_daemon(site: Hosts) -> None:
    apt(site["beta"], "apt install --reinstall ./coordd_*.deb")
    assert builds(site["beta"]) == sorted([OLD, NEW])


def test_running_server_starts_children_of_its_own_version(site: Hosts) -> None:
    """A Raft group needs new processes on each server, which import all their modules after the upgrade."""
    site["alpha"].shell("coordctl group add hot --prefix hot/")
    wait_for_value(site["alpha"])
    for name in ("alpha", "beta", "gamma"):
        wait_for(lambda name=name: len(running(site[name])) > 1, "a child process")
        assert set(running(site[name])) == {OLD}


def test_restart_runs_the_new_version(site: Hosts) -> None:
    server, agent = (block.splitlines()[1] for block in blocks_after("upgrade.md", "Upgrade")[:2])
    for name, host in site.items():
        host.shell(server if UNITS[name] == "coordd" else agent)
        assert set(running(host)) == {NEW}
        wait_for_value(site["alpha"])


def test_unused_build_is_deleted(site: Hosts) -> None:
    apt(site["beta"], "apt install --reinstall ./coordd_*.deb")
    assert builds(site["beta"]) == [NEW]


def test_downgrade_keeps_the_running_daemon(site: Hosts) -> None:
    beta = site["beta"]
    pid = main_pid(beta)
    apt(beta, "apt install --yes --allow-downgrades ./coordd_*.deb", OLD)
    assert commits_in(beta.shell("coordctl version")) == OLD
    assert (main_pid(beta), builds(beta)) == (pid, sorted([OLD, NEW]))


def test_install_units_names_no_build(site: Hosts) -> None:
    """A unit that named a build would break when an upgrade deletes that build."""
    units = site["h1"].shell("coordctl install-units --root /tmp/units; grep -rh ^ExecStart= /tmp/units")
    assert "ExecStart=/usr/lib/coordd/bin/coordd " in units


def test_units_stay_enabled_through_removal_and_reinstallation(site: Hosts) -> None:
    """An upgrade of the distribution can remove the package together with its Python."""
    h1 = site["h1"]
    h1.shell("systemctl enable coordd-backup.timer")
    apt(h1, "apt remove --yes coordd")
    assert running(h1) == []
    apt(h1, blocks()[0][1])
    assert running(h1) == []
    states = h1.shell("systemctl is-enabled coordd-agent coordd-backup.timer coordd coordd-backup-log || true")
    assert states.split() == ["enabled", "enabled", "disabled", "disabled"]
    assert "coordd-agent.service" in h1.shell("systemctl show -P Wants multi-user.target")
    h1.shell("systemctl start coordd-agent")
    wait_for(lambda: "10.0.0.21" in h1.shell("coordctl resolve web.service.coord || true"), "web to be found")


def test_removal_stops_the_daemons_and_keeps_data_and_keys(site: Hosts) -> None:
    checksums = CHECKSUMS.format("/etc/coordd /var/lib/coordd*")
    for host in site.values():
        keys = host.shell(CHECKSUMS.format("/etc/coordd"))
        apt(host, "apt remove --yes coordd")
        assert running(host) == []
        assert host.shell(CHECKSUMS.format("/etc/coordd")) == keys
        kept = host.shell(checksums)
        assert "/var/lib/coordd" in kept
        apt(host, "apt purge --yes coordd")
        assert host.shell(checksums) == kept
        assert host.shell("find /usr /etc/systemd -name '*coordd*' -o -name '*coordctl*'").strip() == ""
    for name in ("alpha", "beta", "gamma"):
        apt(site[name], blocks()[0][1])
        site[name].shell("systemctl start coordd")
    wait_for_value(site["alpha"])


def test_setup_leads_to_a_cluster_that_can_be_operated(debian: Path, tmp_path: Path) -> None:
    with hosts(tmp_path / "hosts", [str(debian)], NUMBERS) as site:
        for host in site.values():
            apt(host, blocks()[0][1])
        setup_guide.assert_secrets_are_private(site, setup_guide.set_up(site))
        setup_guide.lock_and_transfer(site)
        setup_guide.reboot(site)
        setup_guide.replace_server(site)
        setup_guide.restore_first_backup(site)


def test_switch_from_pip_keeps_the_server_and_its_data(debian: Path, programs: Path, tmp_path: Path) -> None:
    """This host is an overlay of this machine, on which pip has installed coordd."""
    with installed_hosts(tmp_path / "hosts", programs, {"alpha": 1}) as site:
        host = site["alpha"]
        shutil.copytree(debian / "srv" / NEW, host.root / "srv" / NEW)
        keys = host.shell("coordctl keygen cluster")
        host.shell(
            f"install -m 600 -o coordd /dev/stdin /etc/coordd/cluster.secret <<< '{secret_in(keys)}'\n"
            f"echo '{SINGLE_SERVER}' > /etc/coordd/server.toml; systemctl enable --now coordd\n"
            f"export COORD_SERVERS='10.0.0.1:8312@{public_key_in(keys)}'"
        )
        wait_for(lambda: "index" in host.shell("coordctl kv put hot/color red || true"), "the write")
        pid = main_pid(host)
        assert "coordd.service overrides" in apt(host, "apt install ./coordd_*.deb")
        apt(host, "apt remove --yes coordd")
        apt(host, "apt purge --yes coordd")
        assert main_pid(host) == pid, "the package leaves another installation's units alone"
        host.shell("systemctl is-enabled coordd")
        assert "overrides" not in apt(host, f"set -e\n{first_block('reference/setup.md', 'Switch from pip')}")
        assert main_pid(host) == pid
        host.shell("hash -r; systemctl restart coordd; rm -r /opt/coordd; systemctl is-enabled coordd")
        assert running(host) == [NEW]
        wait_for_value(host)
