"""Upgrades the cluster of install.md from the last release by upgrade.md, while an application writes and resolves.

The tests are the steps of one history, and run in order.
"""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.systemd import setup_guide
from tests.e2e.systemd.debian import NEW, OLD, apt, build_package, install_debian
from tests.e2e.systemd.guide import NUMBERS, SERVERS, blocks_after
from tests.e2e.systemd.installed import copy_sources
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


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    root, old, new = map(tmp_path_factory.mktemp, ("debian", "old", "new"))
    install_debian(root)
    released.unpack(old)
    build_package(old, root, OLD)
    copy_sources(new)
    build_package(new, root, NEW)
    with new_site(tmp_path_factory.mktemp("upgrade"), root, NUMBERS, OLD) as site:
        setup_guide.set_up(site.hosts)
        start_application(site)
        yield site
    shutil.rmtree(root)


def permissions(site: Site) -> dict[tuple[str, str], str]:
    """Return the exit code of `acl why` for each token and question."""
    alpha = site.hosts["alpha"]
    tokens = [token["accessor"] for token in json.loads(alpha.shell("coordctl -o json acl token list"))]
    return {
        (token, question): alpha.shell(f"coordctl acl why {token} {question} &> /dev/null && echo 0 || echo $?").strip()
        for token in {"anonymous", *tokens}
        for question in QUESTIONS
    }


def install(site: Site, build: str) -> None:
    """Run the guide's blocks on each host. Fail unless the daemon then runs that build, and serves."""
    for name, host in site.hosts.items():
        apt_install, restart = (ON_SERVER if name in SERVERS else ON_AGENT).split("\n", 1)
        apt(host, apt_install.replace("apt install", "apt install --yes --allow-downgrades"), build)
        host.shell(restart)
        unit = "coordd" if name in SERVERS else "coordd-agent"
        program = host.shell(f"ps -ww -o args= -p $(systemctl show -P MainPID {unit})")
        assert Path(host.shell("readlink -f /usr/lib/coordd/bin").strip()).parent.name in program
        next_write(site)
    setup_guide.wait_for_voters(site.hosts["alpha"])


def test_upgrade_and_rollback_change_no_permission(site: Site) -> None:
    before = permissions(site)
    assert set(before.values()) == {"0", "4"}
    site.hosts["alpha"].shell("coordctl backup save before-upgrade.snap")
    for build in (NEW, OLD, NEW):
        install(site, build)
        assert permissions(site) == before


def test_finalized_cluster_has_every_write_and_survives_a_reboot(site: Site) -> None:
    alpha = site.hosts["alpha"]
    alpha.shell("coordctl operator upgrade finalize")
    next_write(site)
    acknowledged = {write.key for write in writes(site)}
    assert acknowledged <= set(alpha.shell("coordctl kv list --keys report/").split())
    assert set(lines_of(site, "answers")) - {NOT_LISTENING} == {site.hosts["h1"].address}, "web never left DNS"
    setup_guide.reboot(site.hosts)
