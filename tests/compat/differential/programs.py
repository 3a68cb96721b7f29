"""Starts Consul and coordd, each as a server with an agent on loopback."""

import json
import subprocess
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import suite_environment
from tests.support.packages import debian_program
from tests.support.waiting import wait_for

__all__ = ["MANAGEMENT", "Ports", "consul", "coordd", "two_consuls", "two_coordds"]

RELEASE = "bullseye"
"""The last Debian that has Consul: 1.8.7."""

MANAGEMENT = "b3a1f0c2-5d64-4e0f-9c4e-2f1a7d9e6b10"
ACCESS = {"enabled": True, "default_policy": "deny", "tokens": {"master": MANAGEMENT, "agent": MANAGEMENT}}
Ports = tuple[int, int]
"""The ports for HTTP and DNS."""


@contextmanager
def consul(
    first_port: int, *, access: bool, on_disk: bool = False, datacenter: str = "dc1", joins: int = 0
) -> Iterator[Ports]:
    """Run Consul on five consecutive ports, in memory unless `on_disk` is set. `joins` is another datacenter's first port."""
    names = ("http", "dns", "server", "serf_lan", "serf_wan")
    ports = {name: first_port + offset for offset, name in enumerate(names)} | {"grpc": -1, "https": -1}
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
            node = wait_for(lambda: _get(first_port, "agent/self"), "Consul to start")["Config"]["NodeName"]
            wait_for(lambda: _get(first_port, f"health/node/{node}"), "Consul's node in the catalog")
            yield first_port, first_port + 1
        finally:
            process.terminate()
            process.wait()


def _get(port: int, path: str) -> Any:
    """Return the decoded response, or None if the request fails."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/{path}", headers={"X-Consul-Token": MANAGEMENT})
    with suppress(urllib.error.URLError, ConnectionError), urllib.request.urlopen(request) as reply:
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
        wait_for(lambda: _get(here[0], "catalog/nodes?dc=dc2"), "a path to dc2")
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
        wait_for(lambda: _get(here.http_port, "catalog/nodes?dc=dc2"), "a path to dc2")
        yield (here.http_port, here.dns_port), (there.http_port, there.dns_port)
