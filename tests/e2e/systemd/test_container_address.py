"""The address for containers of docs/containers.md is closed to other hosts, and can't stop the agent.

A network namespace on a bridge takes the place of a container. tests/compat/engines/guide.py has real engines.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.systemd.guide import first_block
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import installed_hosts
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "systemd-resolved", "ip", "nft", "dig"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]
ADDRESS = "169.254.53.53"
UNPACKED_RESOLVED = Path("/opt/systemd-resolved")
ON_BRIDGE = "ip netns exec container"
BRIDGE = f"""
ip link add docker0 up type bridge
ip address add 172.17.0.1/16 dev docker0
ip netns add container
ip link add veth0 up master docker0 type veth peer name eth0 netns container
{ON_BRIDGE} sh -ec 'ip address add 172.17.0.2/16 dev eth0; ip link set eth0 up; ip route add default via 172.17.0.1'
"""


@pytest.fixture(scope="module")
def site(programs: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Container, Container]]:
    """Yield a host that has followed the guide, and a neighbour with a route to its address."""
    with installed_hosts(tmp_path_factory.mktemp("address") / "hosts", programs, {"alpha": 1, "beta": 2}) as hosts:
        host, neighbour = hosts.values()
        if UNPACKED_RESOLVED.exists():
            shutil.copytree(UNPACKED_RESOLVED / "lib", host.root / "usr/lib", dirs_exist_ok=True)
            host.shell("getent passwd systemd-resolve || useradd --system --user-group systemd-resolve")
        host.shell("coordctl setup cluster prod alpha=10.0.0.1 < /dev/null")
        host.shell("coordctl setup ticket agent 2> /dev/null | coordctl setup agent")
        host.shell(f"systemctl daemon-reload; systemctl start nftables\n{BRIDGE}")
        host.shell(first_block("dns.md", "systemd-resolved"))
        recipe = first_block("containers.md", "Reach the host's agent from containers")
        host.shell(f"(umask 077; set -e\n{recipe.replace('/usr/share', '/opt/coordd/share')})")  # as it says for pip
        neighbour.shell(f"ip route add {ADDRESS} via {host.address}")
        yield host, neighbour


def resolves(host: Container, prefix: str = "", server: str = f"@{ADDRESS}") -> bool:
    return "10.0.0.1" in host.shell(f"{prefix} dig +short +time=2 +tries=1 {server} alpha.node.coord || true").split()


def expect_only_containers(host: Container, neighbour: Container) -> None:
    wait_for(lambda: resolves(host, ON_BRIDGE), "an answer for the container")
    assert not resolves(neighbour)
    assert not resolves(neighbour, server=f"+tcp @{ADDRESS}")


def test_neighbour_is_kept_out_only_by_the_rules(site: tuple[Container, Container]) -> None:
    host, neighbour = site
    expect_only_containers(host, neighbour)
    host.shell("nft flush ruleset")
    wait_for(lambda: resolves(neighbour), "an answer for the neighbour")
    host.shell("/usr/local/sbin/coordd-address")
    expect_only_containers(host, neighbour)


@pytest.mark.parametrize("action", ["reload", "restart"])
def test_rules_outlast_the_firewall(site: tuple[Container, Container], action: str) -> None:
    site[0].shell(f"systemctl {action} nftables")
    expect_only_containers(*site)


@pytest.mark.parametrize("file", ["/usr/sbin/nft", "/etc/coordd-address.nft"])
def test_agent_starts_without_the_address_if_the_rules_cant_be_loaded(
    site: tuple[Container, Container], file: str
) -> None:
    host, neighbour = site
    host.shell(f"nft flush ruleset; mv {file} ~/missing")
    try:
        host.shell("systemctl restart coordd-agent")
        assert ADDRESS not in host.shell("ip address")
        assert not resolves(neighbour)
        wait_for(lambda: resolves(host, server="@127.0.0.53"), "an answer for the host")
        wait_for(lambda: "containers can't reach the agent" in host.journal(), "the script's message")
    finally:
        host.shell(f"mv ~/missing {file}; systemctl restart coordd-agent")
    expect_only_containers(host, neighbour)
