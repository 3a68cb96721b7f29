"""The image and configs/containers/compose.yaml in real containers: python -m tests.compat.clients.containers
[ROUNDS]

Three servers and an agent start without configured keys or addresses. Under write load, the servers' containers are
recreated with new addresses: one at a time (ROUNDS times), then all at once, and then one with an empty disk. No
acknowledged write may be lost, and only one cluster may exist. The longest write gap of each kind of restart is
printed.

The test needs podman and podman-compose. For a missing base image, it builds a minimal Debian with a copy of this Python.
COORDD_IMAGE names an image to use instead of building one. COORDD_BUILD_OPTIONS adds options to `podman build`, such as
`--network host`.
"""

import contextlib
import http.client
import itertools
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple

from coordd.errors import CoorddError
from coordd.resolver.dns_query import query as ask_dns
from tests.support.packages import copy_python
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

__all__ = ["run"]

ROOT = Path(__file__).parents[3]
DIRECTORY = ROOT / "configs" / "containers"
SERVERS = ("s1", "s2", "s3")
HEALTH_PORT = 8313
ROUNDS = 6
START_TIMEOUT_S = 2 * TIMEOUT_S
WRITERS = 4
UNKNOWN_S = 60.0
"""How long a write without a response may still take effect."""


def podman(*words: str) -> str:
    return subprocess.run(["podman", *words], check=True, capture_output=True, text=True).stdout.strip()


def built_image() -> str:
    """Return the name of an image of this checkout."""
    return os.environ.get("COORDD_IMAGE") or build_image(ROOT, "coordd-tests")


def build_image(source: Path, name: str) -> str:
    """Build the image of a source tree, and return `name`."""
    containerfile = source / DIRECTORY.relative_to(ROOT) / "Containerfile"
    (base,) = set(re.findall(r"^FROM (\S+)", containerfile.read_text(), re.MULTILINE))
    if subprocess.run(["podman", "image", "exists", base], check=False).returncode:
        with tempfile.TemporaryDirectory() as directory:
            root, archive = Path(directory) / "root", Path(directory) / "base.tar"
            packages = "--include=ca-certificates,libsqlite3-0"
            subprocess.run(["mmdebstrap", "--variant=minbase", packages, "bookworm", root], check=True)
            copy_python(root)
            subprocess.run(["tar", "--create", "--file", archive, "--directory", root, "."], check=True)
            podman("import", str(archive), base)
    options = shlex.split(os.environ.get("COORDD_BUILD_OPTIONS", ""))
    subprocess.run(["podman", "build", *options, "-t", name, "-f", containerfile, source], check=True)
    return name


class Containers:
    """The containers of compose.yaml, under a project name of their own."""

    def __init__(self, image: str) -> None:
        self.http_port, self.dns_port = own_ports(2)
        self._project = f"coordd-tests-{os.getpid()}"
        ports = {"HTTP_PORT": str(self.http_port), "DNS_PORT": str(self.dns_port)}
        self._environment = {**os.environ, **ports, "COORDD_IMAGE": image}
        self.clusters: set[str] = set()
        """The cluster ids in the servers' logs."""

    def compose(self, *words: str) -> None:
        command = ["podman-compose", "-p", self._project, "-f", str(DIRECTORY / "compose.yaml"), *words]
        done = subprocess.run(
            command, env=self._environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        if done.returncode:
            raise AssertionError(f"{' '.join(command)}: exit status {done.returncode}\n{done.stdout}")

    def name(self, service: str) -> str:
        return f"{self._project}_{service}_1"

    def address(self, service: str) -> str:
        networks = json.loads(podman("inspect", "--format", "{{json .NetworkSettings.Networks}}", self.name(service)))
        (network,) = networks.values()
        return str(network["IPAddress"])

    def replace(self, *services: str, emptied: bool = False) -> None:
        """Recreate containers with new addresses. Their volumes are kept, unless `emptied` is set."""
        before = {service: self.address(service) for service in services}
        made = {
            service: json.loads(podman("inspect", "--format", "{{json .Config.CreateCommand}}", self.name(service)))
            for service in services
        }
        names = [self.name(service) for service in services]
        podman("stop", "--time", "10", *names)
        for service in services:
            self.read_log(service)
        podman("rm", *names)
        if emptied:
            podman("volume", "rm", *(f"{self._project}_{service}" for service in services))
        # In reverse order, so that some containers get another's former address.
        for service in reversed(services):
            podman(*made[service][1:])
            if self.address(service) == before[service]:
                raise AssertionError(f"{service} has got its old address again")

    def serves_since(self, service: str) -> float:
        """Return the monotonic time at which the server became ready, which excludes the time to load the program."""
        (moment,) = re.findall(r"^timestamp=(\S+) .* event=ready ", self._log(service), re.MULTILINE)
        return datetime.fromisoformat(moment).timestamp() - time.time() + time.monotonic()

    def read_log(self, service: str) -> None:
        """Record the server's cluster id. Call this before its container is removed, and at the end."""
        self.clusters |= set(re.findall(r" cluster=([0-9a-f]+)", self._log(service)))

    def _log(self, service: str) -> str:
        command = ["podman", "logs", self.name(service)]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout

    def is_ready(self, service: str) -> bool:
        """Probe readiness as Kubernetes does."""
        connection = http.client.HTTPConnection(self.address(service), HEALTH_PORT, timeout=5)
        try:
            connection.request("GET", "/ready")
            return connection.getresponse().status == http.client.OK
        except OSError, http.client.HTTPException:
            return False
        finally:
            connection.close()

    def remove_network(self) -> None:
        """Remove the network, which older versions of podman-compose leave behind."""
        subprocess.run(["podman", "network", "rm", f"{self._project}_default"], check=False, capture_output=True)

    def show_logs(self) -> None:
        for service in (*SERVERS, "agent"):
            print(f"--- {service}", flush=True)
            subprocess.run(
                ["podman", "logs", "--tail", "40", self.name(service)], check=False, stderr=subprocess.STDOUT
            )


class Unknown(NamedTuple):
    value: str
    until: float


class Writer(threading.Thread):
    """Increments its own key, and reads it back after each write."""

    def __init__(self, port: int, name: str) -> None:
        super().__init__(name=name, daemon=True)
        self._port, self._path = port, f"/v1/kv/{name}"
        self._connection: http.client.HTTPConnection | None = None
        self.acknowledged: list[float] = []
        """The monotonic time of each acknowledgement."""
        self.lost: list[str] = []
        self.stop = threading.Event()

    def run(self) -> None:
        known, unknown = "", list[Unknown]()
        for number in itertools.count(1):
            if self.stop.wait(0.005):
                return
            value, now = str(number), time.monotonic()
            unknown = [write for write in unknown if write.until > now]
            if self._request("PUT", self._path, value) == "true":
                known = value
                self.acknowledged.append(time.monotonic())
            else:
                unknown.append(Unknown(value, now + UNKNOWN_S))
            read = self._request("GET", f"{self._path}?raw&consistent")
            if read is not None and read != known:
                if read not in {write.value for write in unknown}:
                    self.lost.append(f"{self.name}: {known} was acknowledged, and {read or 'nothing'} is there")
                known = read

    def _request(self, method: str, path: str, body: str | None = None) -> str | None:
        """Return the response body, "" for a missing key, or None if the outcome is unknown."""
        try:
            if self._connection is None:
                self._connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=30)
            self._connection.request(method, path, body)
            answer = self._connection.getresponse()
            text = answer.read().decode().strip()
        except OSError, http.client.HTTPException:
            if self._connection is not None:
                self._connection.close()
            self._connection = None
            return None
        return text if answer.status == http.client.OK else "" if answer.status == http.client.NOT_FOUND else None


class Load:
    """Several writers, and the gaps between their acknowledged writes."""

    def __init__(self, port: int) -> None:
        self.writers = [Writer(port, f"writer-{number}") for number in range(WRITERS)]

    @property
    def count(self) -> int:
        return sum(len(writer.acknowledged) for writer in self.writers)

    def longest_gap(self, since: float, until: float) -> float:
        """Return the longest time without an acknowledged write."""
        times = sorted(at for writer in self.writers for at in writer.acknowledged if since <= at <= until)
        return max(later - earlier for earlier, later in itertools.pairwise([since, *times, until]))

    def first_after(self, moment: float) -> float:
        """Return when the first write after this moment was acknowledged."""
        return min(at for writer in self.writers for at in writer.acknowledged if at > moment)

    def await_write(self) -> None:
        before = self.count
        wait_for(lambda: self.count > before, "a write", timeout_s=START_TIMEOUT_S)

    def assert_no_loss(self) -> None:
        lost = [text for writer in self.writers for text in writer.lost]
        if lost:
            raise AssertionError("; ".join(lost))


@contextlib.contextmanager
def running(image: str) -> Iterator[Containers]:
    containers = Containers(image)
    began = time.monotonic()
    try:
        containers.compose("up", "-d")
        wait_for(lambda: _is_serving(containers), "the agent to answer DNS and HTTP", timeout_s=START_TIMEOUT_S)
        print(f"three servers and an agent answer after {time.monotonic() - began:.1f} s", flush=True)
        yield containers
    except BaseException:
        containers.show_logs()
        raise
    finally:
        containers.compose("down", "-t", "10", "-v")
        containers.remove_network()


def _request(containers: Containers, method: str, path: str, body: str | None = None) -> str:
    """Return the agent's response body. Raises: OSError, HTTPException."""
    connection = http.client.HTTPConnection("127.0.0.1", containers.http_port, timeout=30)
    try:
        connection.request(method, path, body)
        return connection.getresponse().read().decode()
    finally:
        connection.close()


def _is_serving(containers: Containers) -> bool:
    try:
        has_leader = ":" in _request(containers, "GET", "/v1/status/leader")
        return has_leader and bool(ask_dns("127.0.0.1", containers.dns_port, "agent.node.consul", "A", 2.0).answers)
    except OSError, http.client.HTTPException, CoorddError:
        return False


def run(rounds: int = ROUNDS) -> bool:
    with running(built_image()) as containers:
        load = Load(containers.http_port)
        for writer in load.writers:
            writer.start()
        load.await_write()
        services = itertools.islice(itertools.cycle(SERVERS), rounds)
        single = sorted(_replace_one(containers, load, service) for service in services)
        common = _replace_all(containers, load)
        lost_disk = _lose_disk(containers, load)
        for writer in load.writers:
            writer.stop.set()
            writer.join()
        load.assert_no_loss()
        for service in SERVERS:
            containers.read_log(service)
        if len(containers.clusters) != 1:
            raise AssertionError(f"there is more than one cluster: {containers.clusters}")
        print(
            f"{load.count} writes, none lost. {rounds} times one server was recreated: at most {single[len(single) // 2]:.2f} s"
            f" without a write in half of them, {single[-1]:.2f} s in all."
            f" Then all three: a write {common:.2f} s after two had started."
            f" A server with an empty disk voted after {lost_disk:.1f} s"
        )
    return True


def _replace_one(containers: Containers, load: Load, service: str) -> float:
    """Return the longest time without a write, until the server is ready again."""
    podman("exec", containers.name("agent"), "coordctl", "operator", "raft", "can-stop", service, "--wait", "5m")
    began = time.monotonic()
    containers.replace(service)
    _await_ready(containers, load, service)
    gap = load.longest_gap(began, time.monotonic())
    print(f"{service}: ready after {time.monotonic() - began:.1f} s, {gap:.2f} s without a write", flush=True)
    return gap


def _replace_all(containers: Containers, load: Load) -> float:
    """Return the time from the start of the second server to the first write."""
    containers.replace(*SERVERS)
    _await_ready(containers, load, *SERVERS)
    two_serve = sorted(map(containers.serves_since, SERVERS))[1]
    return load.first_after(two_serve) - two_serve


def _lose_disk(containers: Containers, load: Load) -> float:
    """Return the time until a server whose volume is empty votes again."""
    _request(containers, "PUT", "/v1/operator/autopilot/configuration", '{"Admit": true}')
    began = time.monotonic()
    containers.replace(SERVERS[0], emptied=True)
    _await_ready(containers, load, SERVERS[0])
    return time.monotonic() - began


def _await_ready(containers: Containers, load: Load, *services: str) -> None:
    for service in services:
        wait_for(partial(containers.is_ready, service), f"{service} to be ready", timeout_s=START_TIMEOUT_S)
    load.await_write()
    load.assert_no_loss()


if __name__ == "__main__":
    run(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS)
