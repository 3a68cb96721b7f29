"""A real engine with its own storage and socket, on a host that has one neighbour.

Everything here must run in the namespaces of `ISOLATED`: no packet can leave them, the machine's own
engines and their files are hidden, and the kernel ends all processes when the first one exits.
"""

import contextlib
import http.client
import io
import os
import shlex
import socket
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

from tests.compat.engines.scenario import EXPOSING_IMAGE, IMAGE, SUBNETS
from tests.support.packages import conda_programs
from tests.support.waiting import wait_for

# The shell stays as the first process, which must reap the engines' orphans.
ISOLATED = ("unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc", "sh", "-c", '"$@"; exit $?', "sh")
ENGINES = ("docker", "podman", "podman5")
"""Debian's Docker and Podman, and conda-forge's Podman."""
HOST_ADDRESS = "192.0.2.1"
_BUSYBOX = Path("/bin/busybox")
_SERVE = """#!/bin/sh
name=$1; shift
for port; do mkdir -p /tmp/$port; echo -n $name:$port >/tmp/$port/index.html; httpd -p $port -h /tmp/$port; done
trap exit TERM
until rm /tmp/exit 2>/dev/null; do sleep 0.2; done
"""
_CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[network]
network_backend = "netavark"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
helper_binaries_dir = ["{programs}/../lib/podman", "/usr/lib/podman", "/usr/bin"]
"""


def programs_of(engine: str) -> Path:
    """Return the directory of an engine's programs, after installing them if Debian lacks them."""
    return conda_programs("podman", "podman=5") if engine == "podman5" else Path("/usr/bin")


def _run(command: str) -> None:
    subprocess.run(shlex.split(command), check=True, timeout=60)


def prepare_host(directory: Path) -> None:
    """Hide the machine's engines, and connect this host to its neighbour."""
    (directory / "lib").mkdir()
    _run(f"mount --bind {directory}/lib /var/lib")
    for path in filter(os.path.isdir, ("/run", "/dev/shm", "/etc/docker", "/etc/containers/networks")):
        _run(f"mount -t tmpfs tmpfs {path}")
    for command in (
        "link set lo up",
        "netns add neighbour",
        "link add eth0 up type veth peer name eth0 netns neighbour",
        f"address add {HOST_ADDRESS}/24 dev eth0",
        "-n neighbour address add 192.0.2.2/24 dev eth0",
        "-n neighbour link set eth0 up",
    ):
        _run(f"ip {command}")


def fetch(address: str, port: int, *, from_neighbour: bool) -> str:
    """Return the page at an address, or "unreachable"."""
    prefix = ["ip", "netns", "exec", "neighbour"] if from_neighbour else []
    command = [*prefix, "curl", "--silent", "--noproxy", "*", "--max-time", "2", f"http://{address}:{port}/"]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False).stdout or "unreachable"


class Engine:
    def __init__(self, name: str, directory: Path) -> None:
        self.socket = directory / "engine.sock"
        self.containers_conf = directory / "containers.conf"
        self._log = directory / "engine.log"
        programs = programs_of(name)
        self._environment = {"PATH": f"{programs}:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": str(directory)}
        if name == "docker":
            self._client = [str(programs / "docker"), "--host", f"unix://{self.socket}"]
            options = ["--host", f"unix://{self.socket}", "--bip", "10.88.0.1/16", "--default-ulimit", "nofile=4096"]
            self._daemon = ["/usr/sbin/dockerd", *options]
        else:
            self.containers_conf.write_text(_CONTAINERS_CONF.format(programs=programs))
            self._environment |= {"CONTAINERS_CONF": str(self.containers_conf), "PODMAN_IGNORE_CGROUPSV1_WARNING": "1"}
            self._client = [str(programs / "podman"), "--network-config-dir", "/var/lib/networks"]
            self._daemon = [*self._client, "system", "service", "--time", "0", f"unix://{self.socket}"]
        self._process: subprocess.Popen[bytes] | None = None

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the engine, with the scenario's images and networks."""
        self.start()
        try:
            for image, changes in ((IMAGE, ""), (EXPOSING_IMAGE, "-c 'EXPOSE 7070'")):
                self.command(
                    f"""import -c 'ENTRYPOINT ["/bin/serve"]' -c 'ENV PATH=/bin' {changes} - {image}""", _image()
                )
            for network in SUBNETS.keys() - {"bridge"}:
                internal = "--internal" if network == "back" else ""
                self.command(f"network create {internal} --subnet {SUBNETS[network]} {network}")
            yield
        finally:
            if containers := self.command("ps --all --quiet").split():  # their cgroups outlast the namespaces
                with contextlib.suppress(AssertionError):
                    self.command(f"rm -f {' '.join(containers)}")
            self.stop()

    def start(self) -> None:
        with self._log.open("a") as log:
            self._process = process = subprocess.Popen(self._daemon, env=self._environment, stdout=log, stderr=log)

        def responds() -> bool:
            assert process.poll() is None, self._log.read_text()
            with contextlib.suppress(OSError), self.open("/_ping") as response:
                return response.status == 200
            return False

        wait_for(responds, "the engine", timeout_s=60)

    def stop(self) -> None:
        assert self._process is not None
        self._process.terminate()
        self._process.wait(60)

    def command(self, line: str, content: bytes = b"") -> str:
        command = [*self._client, *shlex.split(line)]
        done = subprocess.run(
            command, env=self._environment, input=content, capture_output=True, timeout=120, check=False
        )
        # The exit code of `healthcheck run` is the check's, and `exec` may be cut short by the exit that it causes.
        assert done.returncode == 0 or line.startswith("healthcheck") or "/tmp/exit" in line, (line, done.stderr)
        return done.stdout.decode()

    def shell_line(self, line: str) -> str:
        """Return a shell's command that runs this command line of the engine."""
        variables = [f"{name}={value}" for name, value in self._environment.items()]
        return f"{shlex.join(['env', '-i', *variables, *self._client])} {line}"

    def open(self, path: str, timeout_s: float | None = 60) -> http.client.HTTPResponse:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(timeout_s)
            connection.connect(str(self.socket))
            connection.sendall(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
            response = http.client.HTTPResponse(connection)
        try:
            response.begin()
        except OSError:
            response.close()
            raise
        return response


def _image() -> bytes:
    """Return the archive of a file system with Debian's busybox-static."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        archive.add(_BUSYBOX.resolve(), "bin/busybox")
        for name in ("sh", "httpd", "mkdir", "rm", "sleep", "test", "touch"):
            link = tarfile.TarInfo(f"bin/{name}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            archive.addfile(link)
        script = tarfile.TarInfo("bin/serve")
        script.mode, script.size = 0o755, len(_SERVE)
        archive.addfile(script, io.BytesIO(_SERVE.encode()))
    return content.getvalue()
