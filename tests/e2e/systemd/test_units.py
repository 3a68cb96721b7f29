"""The units on a host that is less tidy than the guide's: a strict umask, an image, a late clock and a full volume."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.manual.pages import BY_HAND, snippet
from tests.e2e.systemd.hosts import Container, run
from tests.e2e.systemd.installed import installed_hosts
from tests.e2e.systemd.setup_guide import wait_for_web
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "ip", "mkfs.ext4"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]
UNPACKED_RESOLVED = Path("/opt/systemd-resolved")


@pytest.fixture(scope="module")
def host(programs: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Container]:
    """Yield a host with a server, an agent and backups. A new ext4 volume is mounted at /var/lib/coordd."""
    directory = tmp_path_factory.mktemp("units")
    with installed_hosts(directory / "hosts", programs, {"alpha": 1}) as hosts:
        alpha, volume = hosts["alpha"], directory / "volume"
        run("mkfs.ext4", "-q", str(volume), "2G")
        run("mount", "--mkdir", "-o", "loop", str(volume), str(alpha.root / "var/lib/coordd"))
        volume.unlink()
        reboot(alpha)
        alpha.shell("mountpoint /var/lib/coordd; coordctl setup cluster prod alpha=10.0.0.1 < /dev/null")
        alpha.shell("coordctl setup ticket agent 2> /dev/null | coordctl setup agent")
        alpha.shell(f"(umask 077; set -e\n{snippet(BY_HAND, '7. Register a service')})")
        wait_for_web(alpha)
        yield alpha


def reboot(host: Container) -> None:
    host.close()
    host.boot()
    host.wait()


def add_oneshot(host: Container, name: str, dependencies: str, command: str) -> None:
    text = f"[Unit]\n{dependencies}\n[Service]\nType=oneshot\nExecStart={command}"
    host.shell(f"echo '{text}' > /run/systemd/system/{name}.service; systemctl daemon-reload")


@pytest.mark.parametrize(
    "name",
    ["cluster.secret", "server.toml", "agent.toml", "services.d", "services.d/web.toml", "join.token", "backup.token"],
)
def test_validate_warns_of_a_file_that_only_root_can_read(host: Container, name: str) -> None:
    path = f"/etc/coordd/{name}"
    host.shell(f"mv {path} ~/original; (umask 077; cp -r ~/original {path})")
    try:
        (warning,) = [line for line in host.shell("coordctl validate").splitlines() if "warning" in line]
        assert "as the user coordd" in warning
        assert path in warning
        if name == "cluster.secret":
            assert warning in host.shell("(cd; coordctl validate ../etc/coordd/server.toml)")
            assert "warning" not in host.shell("coordctl validate --no-files")
            assert "warning" not in host.shell("cp -a /etc/coordd ~/draft; coordctl validate ~/draft")
            assert path in host.shell(snippet("install.md", "Change files later", "runuser"), 2)
    finally:
        host.shell(f"rm -r {path}; mv ~/original {path}")
    assert "warning" not in host.shell("coordctl validate")


def test_server_starts_while_the_clock_is_not_synchronized(host: Container) -> None:
    add_oneshot(host, "wait-sync", "Before=time-sync.target\nWants=time-sync.target", "sleep infinity")
    host.shell("systemctl stop coordd time-sync.target; systemctl start --no-block wait-sync coordd")
    try:
        wait_for(lambda: host.shell("systemctl show -P SubState coordd").strip() == "running", "the server")
    finally:
        host.shell("systemctl stop wait-sync; systemctl start coordd")


def test_server_on_a_full_volume_is_restarted_until_there_is_space(host: Container) -> None:
    assert host.shell("systemctl show -P StartLimitIntervalUSec coordd").strip() == "0"
    host.shell(
        "coordctl kv put color red; systemctl stop coordd\n"
        "fallocate -l 2G /var/lib/coordd/filler || true; systemctl start --no-block coordd"
    )
    try:
        wait_for(lambda: int(host.shell("systemctl show -P NRestarts coordd")) > 1, "restarts")
    finally:
        host.shell("rm /var/lib/coordd/filler")
    wait_for(lambda: "index" in host.shell("coordctl kv put size large || true"), "a write")
    assert host.shell("coordctl kv get color").strip() == "red"


@pytest.mark.needs("dig")
def test_agent_serves_an_additional_address_once_it_appears(host: Container) -> None:
    drop_in = "/run/systemd/system/coordd-agent.service.d/late.conf"
    host.shell(
        f"mkdir -p $(dirname {drop_in})\n"
        f"printf '[Service]\\nEnvironment=COORDD_AGENT_DNS_MORE_ADDRESSES=192.0.2.7:8600\\n' > {drop_in}\n"
        "systemctl daemon-reload; systemctl restart coordd-agent"
    )
    try:
        host.shell("ip address add 192.0.2.7/32 dev lo")
        for option in ("+notcp", "+tcp"):
            dig = f"dig @192.0.2.7 -p 8600 +short {option} web.service.coord || true"
            wait_for(lambda dig=dig: host.shell(dig).strip() == host.address, "an answer")
    finally:
        host.shell(f"rm {drop_in}; systemctl daemon-reload; systemctl restart coordd-agent")
        host.shell("ip address delete 192.0.2.7/32 dev lo || true")


@pytest.mark.needs("systemd-resolved")
def test_unit_after_nss_lookup_resolves_a_service_at_boot(host: Container) -> None:
    assert "nss-lookup" not in host.shell("systemctl show -P Before coordd-agent"), "only the drop-in delays the boot"
    if UNPACKED_RESOLVED.exists():
        for source in ("lib", "usr/lib"):
            shutil.copytree(UNPACKED_RESOLVED / source, host.root / "usr/lib", dirs_exist_ok=True)
    host.shell("systemd-sysusers; systemctl daemon-reload; systemctl start systemd-resolved coordd")
    host.shell("ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf")
    host.shell(snippet("dns.md", "systemd-resolved"))
    wait_for(lambda: host.address in host.shell("getent hosts web.service.coord || true"), "the forwarding")
    host.shell(snippet("dns.md", "Resolve services at boot"))
    reboot(host)
    wanted = "Wants=systemd-resolved.service coordd.service coordd-agent.service"  # one transaction, as in a boot
    add_oneshot(host, "app", f"{wanted}\nAfter=nss-lookup.target", "getent hosts web.service.coord")
    host.shell("systemctl start app")


def test_server_runs_with_another_data_directory(host: Container) -> None:
    host.shell("systemctl stop coordd")
    host.shell(snippet("reference/setup.md", "Another data directory", "ReadWritePaths"))
    host.shell("mv /var/lib/coordd/* /data/coordd; sed -i '1i data_dir = \"/data/coordd\"' /etc/coordd/server.toml")
    host.shell("systemctl start coordd; coordctl kv put moved yes; systemctl stop coordd")
    host.shell("mv /data/coordd/* /var/lib/coordd; sed -i 1d /etc/coordd/server.toml; systemctl start coordd")


def test_first_boot_of_an_image_enables_and_disables_nothing(programs: Path, tmp_path: Path) -> None:
    with installed_hosts(tmp_path / "hosts", programs, {"h1": 21}) as hosts:
        h1 = hosts["h1"]
        h1.shell("systemctl enable coordd-agent; systemctl mask systemd-firstboot")
        h1.shell("cp /etc/systemd/system/{coordd,without-preset}.service")
        h1.close()
        (h1.root / "etc/machine-id").write_text("uninitialized\n")
        h1.boot()
        h1.wait()
        h1.shell("systemctl is-enabled without-preset")  # so this was a first boot
        states = h1.shell("systemctl is-enabled coordd-agent coordd coordd-backup.timer coordd-backup-log")
        assert states.split() == ["enabled", "disabled", "disabled", "disabled"]
        assert ".preset" not in h1.shell("systemctl list-unit-files"), "systemd can parse the preset"
