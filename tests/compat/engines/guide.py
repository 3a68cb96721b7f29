"""The recipe "Reach the host's agent from containers" of docs/containers.md, with a real engine and real resolvers.

It must run in the namespaces of `ISOLATED`. They have no systemd, so this module starts the programs that the guide's
`systemctl` commands would start. tests/e2e/systemd/test_container_address.py covers the drop-in and the firewall.
"""

import contextlib
import io
import os
import re
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

from tests.compat.engines.hosts import HOST_ADDRESS, Engine, prepare_host
from tests.compat.engines.scenario import IMAGE
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.runner.needs import RESOLVED
from tests.support.waiting import wait_for

ROOT = Path(__file__).parents[3]
SECTION = "Reach the host's agent from containers"
_GETENT_IMAGE = "localhost/getent"
_OWN_FILES = """
mkdir {directory}/etc
mount -t tmpfs tmpfs {directory}/etc
mkdir {directory}/etc/upper {directory}/etc/work
mount -t overlay overlay -o lowerdir=/etc,upperdir={directory}/etc/upper,workdir={directory}/etc/work /etc
mount -t tmpfs tmpfs /usr/local/sbin
rm -f /etc/resolv.conf /etc/hosts
echo 'nameserver 192.0.2.2' > /etc/resolv.conf
printf '127.0.0.1 localhost\\n192.0.2.9 other.example\\n' > /etc/hosts
getent passwd systemd-resolve || echo 'systemd-resolve:x:991:991::/:/bin/false' >> /etc/passwd
getent group systemd-resolve || echo 'systemd-resolve:x:991:' >> /etc/group
"""
"""Keeps the guide's changes from the machine. The name server is the neighbour, which refuses queries."""


def _section(page: str, heading: str) -> str:
    return (ROOT / "docs" / page).read_text(encoding="utf-8").split(f"## {heading}\n")[1].split("\n##")[0]


def _blocks(page: str, heading: str) -> list[str]:
    return re.findall(r"(?ms)^```\w+\n(.*?)^```$", _section(page, heading))


def _shell(lines: str) -> None:
    lines = re.sub(r"(?m)^systemctl .*", "", lines).replace("/usr/share/coordd", str(ROOT / "configs"))
    environment = {"PATH": "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin"}
    subprocess.run(["sh", "-ec", lines], env=environment, stdout=subprocess.DEVNULL, check=True, timeout=60)


def _getent_image() -> bytes:
    """Return the archive of a file system with this machine's `getent` and glibc."""
    libraries = re.findall(r"/\S+", subprocess.check_output(["ldd", "/usr/bin/getent"], text=True))
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w", dereference=True) as archive:
        for path in ("/usr/bin/getent", *libraries):
            archive.add(path)
    return content.getvalue()


@contextlib.contextmanager
def _running(*command: str) -> Iterator[None]:
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.terminate()


def _lookup(engine: Engine, name: str = "web.service.coord", options: str = "") -> list[str]:
    """Run the guide's lookup in a new container, and return the addresses."""
    line = _blocks("containers.md", SECTION)[1].strip().removeprefix("docker ")
    line = line.replace("IMAGE", f"{options} {_GETENT_IMAGE}").replace("web.service.coord", name)
    done = subprocess.run(engine.shell_line(line), shell=True, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode in (0, 2), done.stderr  # 2 means "not found"
    return done.stdout.split()[:1]


def _configure(engine: Engine, name: str) -> None:
    """Apply the setting in the guide's table."""
    settings = dict(re.findall(r"(?m)^\| (\w+) \| `(.*?)`", _section("containers.md", SECTION)))
    if name == "docker":
        Path("/etc/docker/daemon.json").write_text(settings["Docker"])
        engine.stop()
        engine.start()
    else:
        text = engine.containers_conf.read_text()
        engine.containers_conf.write_text(text.replace("[containers]", f"[containers]\n{settings['Podman']}"))


def check_guide(name: str, directory: Path) -> None:
    """Follow the guide. Raises: AssertionError if a container does not get what the guide says."""
    _shell(_OWN_FILES.format(directory=directory))
    prepare_host(directory)
    Path("/run/systemd").mkdir()  # for systemd-resolved
    engine, (recipe, _, http) = Engine(name, directory), _blocks("containers.md", SECTION)
    resolved = next(filter(os.path.exists, RESOLVED))

    def expect(title: str, address: str, host: str = "web.service.coord", options: str = "") -> None:
        wait_for(lambda: _lookup(engine, host, options) == [address], title)
        print(f"{name}: the guide: {title}", flush=True)

    with (
        engine.running(),
        ServerCluster(directory / "cluster") as cluster,
        AgentProcess(cluster, "a", address=HOST_ADDRESS) as agent,
    ):
        engine.command(f"import -c 'ENV PATH=/usr/bin' - {_GETENT_IMAGE}", _getent_image())
        cluster.bootstrap()
        _shell(_blocks("dns.md", "systemd-resolved")[0])
        _shell(f"{recipe}\ncoordd-address")
        agent.dns_port, agent.http_port = 8600, 8500
        agent.configure(f'{http}address = "127.0.0.1:8500"')
        agent.start()
        agent.register("web", port=80)
        with _running(resolved):
            if name == "podman":
                expect("--dns on the default bridge", HOST_ADDRESS, options="--dns 169.254.53.53")
            assert _lookup(engine, options="--env RES_OPTIONS=timeout:1") == [], "the name resolves without the setting"
            _configure(engine, name)
            expect("systemd-resolved, default bridge", HOST_ADDRESS)
            expect("systemd-resolved, user-defined network", HOST_ADDRESS, options="--network front")
        url = "http://169.254.53.53:8500/v1/catalog/services"
        assert '"web"' in engine.command(f"run --rm --entrypoint busybox {IMAGE} wget -q -O - {url}")
        settings = directory / "dnsmasq.conf"
        settings.write_text(_blocks("dns.md", "dnsmasq")[0] + _blocks("reference/containers.md", "dnsmasq")[0])
        _shell("ip address delete 169.254.53.53/32 dev lo")
        with _running("/usr/sbin/dnsmasq", "--keep-in-foreground", f"--conf-file={settings}"):
            wait_for(lambda: b"127.0.0.1:53 " in subprocess.check_output(["ss", "-lun"]), "dnsmasq")
            _shell("coordd-address")
            expect("dnsmasq, started before the address", HOST_ADDRESS)
            agent.stop()
            expect("another name while the agent is stopped", "192.0.2.9", "other.example", "--network front")
