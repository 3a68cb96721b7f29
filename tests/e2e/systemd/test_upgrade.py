"""Upgrades the cluster of install.md from the last release by upgrade.md, while an application writes and resolves.

The tests of the package are the steps of one history, and run in order.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.e2e.systemd import installed, setup_guide
from tests.e2e.systemd.debian import NEW, OLD, apt, build_package, install_debian
from tests.e2e.systemd.guide import NUMBERS, SERVERS, blocks_after
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.recovery_site import Site, new_site
from tests.e2e.systemd.running_application import lines_of, next_write, start_application, writes
from tests.support import released

pytestmark = [
    pytest.mark.extended,
    pytest.mark.needs("mounts", "systemd-nspawn", "ip", "make", "mmdebstrap", "history"),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("hosts"),
]

ON_SERVER, ON_AGENT = blocks_after("upgrade.md", "Upgrade")[:2]
QUESTIONS = ("key:report/a write", "key:other read", "service:web write", "acl read")
NOT_LISTENING = "ConnectionRefusedError(111, 'Connection refused')"
PYTHON = Path(sys.executable).resolve()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    root, old, new = map(tmp_path_factory.mktemp, ("debian", "old", "new"))
    install_debian(root)
    released.unpack(old)
    build_package(old, root, OLD)
    installed.copy_sources(new)
    build_package(new, root, NEW)
    with new_site(tmp_path_factory.mktemp("upgrade"), root, NUMBERS, OLD) as site:
        set_up(site)
        yield site
    shutil.rmtree(root)


def set_up(site: Site) -> None:
    """Set up the cluster and the application, and give each server the management token, as cluster.md says."""
    setup_guide.set_up(site.hosts)
    for name in SERVERS[1:]:
        shutil.copy(site.hosts["alpha"].root / "root/root.token", site.hosts[name].root / "root")
        site.hosts[name].shell("export COORD_TOKEN_FILE=~/root.token")
    start_application(site)


def permissions(site: Site) -> dict[tuple[str, str], str]:
    """Return the exit code of `acl why` for each token and question."""
    alpha = site.hosts["alpha"]
    tokens = [token["accessor"] for token in json.loads(alpha.shell("coordctl -o json acl token list"))]
    return {
        (token, question): alpha.shell(f"coordctl acl why {token} {question} &> /dev/null && echo 0 || echo $?").strip()
        for token in {"anonymous", *tokens}
        for question in QUESTIONS
    }


def daemon(host: Container) -> tuple[int, str]:
    """Return the pid of the host's server or agent, and the interpreter of its virtual environment."""
    pid = int(host.shell(f"systemctl show -P MainPID {'coordd' if host.name in SERVERS else 'coordd-agent'}"))
    return pid, host.shell(f"ps -ww -o args= -p {pid}").split()[0]


def restart(host: Container) -> None:
    _, commands = (ON_SERVER if host.name in SERVERS else ON_AGENT).split("\n", 1)
    host.shell(f"{commands.strip()} || false")  # the shell's trap ignores a failure before `&&`


def install(site: Site, build: str) -> None:
    """Run the guide's blocks on each host. Fail unless the daemon then runs that build, and serves."""
    for name, host in site.hosts.items():
        apt_install = (ON_SERVER if name in SERVERS else ON_AGENT).splitlines()[0]
        before = daemon(host)
        apt(host, apt_install.replace("apt install", "apt install --yes --allow-downgrades"), build)
        assert daemon(host) == before
        host.shell(f"{before[1]} -c 'import coordd.server.main'")  # the running daemon keeps its build
        restart(host)
        pid, interpreter = daemon(host)
        assert host.shell("head -1 /usr/bin/coordd").strip().removeprefix("#!") in host.shell(f"ps -ww -o args= {pid}")
        assert interpreter != before[1]
        next_write(site)
    setup_guide.wait_for_voters(site.hosts["alpha"])


def assert_no_write_or_answer_is_lost(site: Site) -> None:
    next_write(site)
    acknowledged = {write.key for write in writes(site)}
    assert acknowledged <= set(site.hosts["alpha"].shell("coordctl kv list --keys report/").split())
    assert set(lines_of(site, "answers")) - {NOT_LISTENING} == {site.hosts["h1"].address}, "web never left DNS"


def test_host_without_the_new_python_keeps_the_last_release(site: Site) -> None:
    beta = site.hosts["beta"]
    state = "coordctl version; dpkg-query --show --showformat='${Status} ${Version}' coordd; ls /usr/lib/coordd/builds"
    before = daemon(beta), beta.shell(state)
    beta.shell(f"mv {PYTHON} {PYTHON}.away")
    assert f"at {PYTHON}, but that file does not exist" in apt(beta, f"! {ON_SERVER.splitlines()[0]}")
    beta.shell(f"mv {PYTHON}.away {PYTHON}")
    assert (daemon(beta), beta.shell(state)) == before
    beta.shell("systemctl restart coordd")
    setup_guide.wait_for_voters(site.hosts["alpha"])


def test_upgrade_and_rollback_change_no_permission(site: Site) -> None:
    before = permissions(site)
    assert set(before.values()) == {"0", "4"}
    site.hosts["alpha"].shell("coordctl backup save before-upgrade.snap")
    for build in (NEW, OLD, NEW):
        install(site, build)
        assert permissions(site) == before


def test_finalized_cluster_has_every_write_and_survives_a_reboot(site: Site) -> None:
    site.hosts["alpha"].shell("coordctl operator upgrade finalize")
    assert_no_write_or_answer_is_lost(site)
    setup_guide.reboot(site.hosts)


def switch(site: Site, commands: str, environment: str) -> None:
    """Switch each host with pip to another virtual environment. Fail unless its daemon then runs from it."""
    for host in site.hosts.values():
        before = daemon(host)
        host.shell(f"{commands.strip()} || false")
        assert daemon(host) == before
        restart(host)
        assert daemon(host)[1].startswith(f"{environment}/")
        next_write(site)
    setup_guide.wait_for_voters(site.hosts["alpha"])


def test_installation_with_pip_moves_to_a_new_environment_and_back(tmp_path: Path) -> None:
    with (
        installed.programs(tmp_path / "released", released.LAST_RELEASE) as programs,
        installed.installed_hosts(tmp_path / "hosts", programs, NUMBERS) as hosts,
        ExitStack() as stack,
    ):
        site, (alpha, *others) = Site(tmp_path, programs, hosts, stack), hosts.values()
        set_up(site)
        before = permissions(site)

        installed.prepare_upgrade(alpha)
        [environment] = alpha.root.glob("opt/coordd-*")
        for host in others:  # a copy takes less time than pip
            subprocess.run(["cp", "--archive", environment, host.root / "opt"], check=True)
        switch(site, installed.SWITCH, f"/opt/{environment.name}")
        switch(site, installed.SWITCH_BACK, "/opt/coordd")
        assert permissions(site) == before
        switch(site, installed.SWITCH, f"/opt/{environment.name}")

        alpha.shell("coordctl operator upgrade finalize")
        for host in hosts.values():
            host.shell(f"{installed.CLEAN_UP.strip()} || false")
            assert "/opt/coordd/" not in host.shell("ps -ww -o args= -u coordd || :")
            host.shell("ls /opt/coordd/share/coordd/grafana.json")
        assert permissions(site) == before
        assert_no_write_or_answer_is_lost(site)
        setup_guide.reboot(hosts)
