"""Both programs, each a server with its own agent on loopback."""

import json
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.compat.clients.packages import debian_program
from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import suite_environment

__all__ = ["MANAGEMENT", "Ports", "consul", "coordd", "two_consuls", "two_coordds"]

RELEASE = "bullseye"
"""The last Debian that has Consul: 1.8.7."""
START_SECONDS = 30
MANAGEMENT = "b3a1f0c2-5d64-4e0f-9c4e-2f1a7d9e6b10"
ACCESS = {"enabled": True, "default_policy": "deny", "tokens": {"master": MANAGEMENT, "agent": MANAGEMENT}}
Ports = tuple[int, int]
"""Of HTTP and DNS."""


@contextmanager
def consul(
    first_port: int, *, access: bool, on_disk: bool = False, datacenter: str = "dc1", joins: int = 0
) -> Iterator[Ports]:
    """Takes five ports from the first one on. Its data is in memory unless `on_disk`. `joins`: the first port of
    another datacenter."""
    names = ("http", "dns", "server", "serf_lan", "serf_wan")
    ports = {name: first_port + place for place, name in enumerate(names)} | {"grpc": -1, "https": -1}
    config = {
        "disable_update_check": True,
        "check_update_interval": "0s",
        "datacenter": datacenter,
        "retry_join_wan": [f"127.0.0.1:{joins + names.index('serf_wan')}"] if joins else [],
        "ports": ports,
        "acl": ACCESS if access else {},
    }
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "config.json"
        file.write_text(json.dumps(config))
        role = ["-server", "-bootstrap-expect=1", f"-data-dir={directory}/data"] if on_disk else ["-dev"]
        program = debian_program("consul", RELEASE)
        command = [program, "agent", *role, "-bind=127.0.0.1", f"-config-file={file}"]
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            _wait_for_leader(first_port)
            yield first_port, first_port + 1
        finally:
            process.terminate()
            process.wait()


def _wait_for_leader(port: int) -> None:
    """Its own node is in the catalog then, too."""
    until = time.monotonic() + START_SECONDS
    while time.monotonic() < until:
        try:
            if _ask(port, f"health/node/{_ask(port, 'agent/self')['Config']['NodeName']}"):
                return
        except (urllib.error.URLError, ConnectionError):
            pass
        time.sleep(0.1)
    raise RuntimeError("Consul has no leader")


def _ask(port: int, path: str) -> Any:
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/{path}", headers={"X-Consul-Token": MANAGEMENT})
    with urllib.request.urlopen(request) as reply:
        return json.loads(reply.read())


@contextmanager
def coordd(*, access: bool) -> Iterator[Ports]:
    with Dev(token=MANAGEMENT if access else "", environment=suite_environment()) as dev:
        yield dev.http_port, dev.dns_port


@contextmanager
def two_consuls(first_port: int) -> Iterator[tuple[Ports, Ports]]:
    """Two joined datacenters, `dc1` and `dc2`."""
    with (
        consul(first_port, access=False) as here,
        consul(first_port + 5, access=False, datacenter="dc2", joins=first_port) as there,
    ):
        _wait_for_line(here[0])
        yield here, there


@contextmanager
def two_coordds() -> Iterator[tuple[Ports, Ports]]:
    environment = suite_environment()
    coordctl = json.loads(environment["COORDCTL"])
    with Dev(environment=environment) as here, Dev("--datacenter", "dc2", environment=environment) as there:
        invitation = subprocess.run([*coordctl, *here.reach, "datacenter", "invite"], check=True, capture_output=True)
        subprocess.run(
            [*coordctl, *there.reach, "datacenter", "join", "/dev/stdin"], check=True, input=invitation.stdout
        )
        _wait_for_line(here.http_port)
        yield (here.http_port, here.dns_port), (there.http_port, there.dns_port)


def _wait_for_line(port: int) -> None:
    until = time.monotonic() + START_SECONDS
    while time.monotonic() < until:
        with suppress(urllib.error.URLError, ConnectionError):
            if _ask(port, "catalog/nodes?dc=dc2"):
                return
        time.sleep(0.1)
    raise RuntimeError("dc1 has no path to dc2")
