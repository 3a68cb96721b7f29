"""A container's names resolve exactly while its program is healthy.

A whole agent runs on virtual time, and follows an engine that has a container for each network mode
and set of ports. A probe passes only if it goes to a port of a healthy program, with that port's
protocol. The expected names and addresses are those of docs/reference/container-labels.md.
"""

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import pytest
from dnslib import QTYPE

from coordd.messages.check import CheckSpec
from coordd_agent.checks.schedule import Outcome
from coordd_agent.settings import CheckSettings, ContainerSettings
from tests.compat.engines.replay import Replay, State, state_of
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

HOST_ADDRESS = "198.51.100.1"
MODES = ("published", "published on one address", "chosen network", "exposed", "host", "shared", "slirp4netns")
PORTS = (("8080/tcp",), ("53/udp",), ("443/tcp", "443/udp"), ("8080/tcp", "9090/tcp"), ("53/udp", "5353/udp"))
SETTLE_S = 13.0
"""A check's default interval, and the time that DNS may take to follow."""


class Check(NamedTuple):
    labels: dict[str, str]
    protocol: str = ""
    """The protocol that each port needs for this check, if any."""


CHECKS = {
    "http": Check({"coordd.check.http": "/health"}, "tcp"),
    **{kind: Check({f"coordd.check.{kind}": "true"}, "tcp") for kind in ("tcp", "grpc", "h2ping")},
    "udp": Check({"coordd.check.udp": "true"}, "udp"),
    "ttl": Check({"coordd.check.ttl": "20s"}),
    "script": Check({"coordd.check.script": "probe {name}"}),
    "port's own kind": Check(
        {"coordd.check.http": "/", "coordd.check.follow_redirects": "true", "coordd.9090.check.tcp": "true"}, "tcp"
    ),
    **{f"SERVICE_CHECK_{kind}": Check({f"SERVICE_CHECK_{kind}": "/"}, "tcp") for kind in ("HTTP", "HTTPS")},
    **{f"SERVICE_CHECK_{kind}": Check({f"SERVICE_CHECK_{kind}": "1"}, "tcp") for kind in ("TCP", "GRPC")},
    "SERVICE_CHECK_TTL": Check({"SERVICE_CHECK_TTL": "20s"}),
    "SERVICE_CHECK_SCRIPT": Check({"SERVICE_CHECK_SCRIPT": "probe $SERVICE_IP:$SERVICE_PORT"}, "tcp"),
    "SERVICE_CHECK_CMD": Check({"SERVICE_CHECK_CMD": "probe {name}"}),
    "HEALTHCHECK": Check({}),
}


class Program:
    """The program in container `c<number>`, whose service has the same name."""

    def __init__(self, number: int, mode: str, ports: tuple[str, ...], check: str) -> None:
        self.number, self.mode, self.check = number, mode, check
        self.name = f"c{number}"
        self.is_healthy = False
        self.own_address = f"10.88.0.{number}"
        self.is_published = mode not in ("chosen network", "exposed", "host")
        self.address = {
            "published on one address": "198.51.100.200",
            "chosen network": self.own_address,
            "exposed": self.own_address,
        }.get(mode, HOST_ADDRESS)
        offset = 100 * number if mode == "host" else 0  # these programs share the host's ports
        self.ports = [(int(port) + offset, protocol) for port, protocol in (text.split("/") for text in ports)]
        self.host_ports = {port: 30_000 + 10 * number + index for index, port in enumerate(self.ports)}
        self._last_port = self.ports[-1][0]

    def __repr__(self) -> str:
        return f"{self.name}: {self.mode}, {self.ports}, {'healthy' if self.is_healthy else 'failing'}"

    def endpoint(self, port: tuple[int, str]) -> tuple[str, int]:
        return self.address, self.host_ports[port] if self.is_published else port[0]

    def accepts(self, target: str, protocol: str) -> bool:
        host, _, number = target.replace("localhost", HOST_ADDRESS).partition(":")
        ports = [port for port in self.ports if port[1] == protocol]
        endpoints = {*map(self.endpoint, ports), *((self.own_address, port) for port, _ in ports)}
        return self.is_healthy and (target == self.name or (host, int(number or 0)) in endpoints)

    def names(self) -> dict[str, set[tuple[str, int]]]:
        """Return the addresses and ports of each name while the program is healthy."""
        has_several = len({number for number, _ in self.ports}) > 1
        has_bindings = self.mode not in ("exposed", "host", "shared")
        names: dict[str, set[tuple[str, int]]] = {}
        for port in self.ports:
            name = f"{self.name}-{port[0]}" if has_several else self.name
            names.setdefault(name, set()).add(self.endpoint(port))
            has_own_service = has_bindings or self.is_published or (port[0], "tcp") not in self.ports
            if port[1] == "udp" and has_own_service:
                names[f"udp.{name}"] = {self.endpoint(port)}
        if has_several and self.mode in ("host", "shared"):
            if self.check == "port's own kind":
                names[self.name] = names.pop(f"{self.name}-{self._last_port}")
            else:
                names[self.name] = {(HOST_ADDRESS if self.mode == "host" else self.own_address, 0)}
        return names

    def containers(self, engine: Replay) -> Iterator[State]:
        """Yield the program's container, after the owner of its network if that is another one."""
        labels = {
            label.replace("9090", str(self._last_port)): text.format(name=self.name)
            for label, text in CHECKS[self.check].labels.items()
        }
        labels["SERVICE_NAME" if self.check.startswith("SERVICE_") else "coordd.name"] = self.name
        if self.mode == "chosen network":
            labels["coordd.network"] = "bridge"
        if self.mode == "shared":
            owner = self._container(engine, 1000 + self.number, {}, "published")
            yield owner
            yield self._container(engine, self.number, labels, f"container:{owner.id}")
        else:
            yield self._container(engine, self.number, labels, self.mode)

    def _container(self, engine: Replay, number: int, labels: dict[str, str], mode: str) -> State:
        state = state_of(engine.recording, "two start", "web1").cloned(number, labels)
        host_ip = self.address if mode == "published on one address" else "0.0.0.0"
        ports: dict[str, Any] = {
            f"{port}/{protocol}": None if mode == "exposed" else [{"HostIp": host_ip, "HostPort": str(host_port)}]
            for (port, protocol), host_port in self.host_ports.items()
        }
        is_bridged = not mode.startswith(("host", "container:", "slirp4netns"))
        state.inspection["Config"]["ExposedPorts"] = {port: {} for port in ports}
        state.inspection["HostConfig"]["NetworkMode"] = "default" if is_bridged else mode
        state.inspection["NetworkSettings"] = {
            "Networks": {"bridge": {"IPAddress": self.own_address}} if is_bridged else {},
            "Ports": ports if is_bridged or mode == "slirp4netns" else {},
        }
        if self.check != "HEALTHCHECK":
            return state
        state.inspection["State"]["Health"] = {"Status": "healthy" if self.is_healthy else "unhealthy"}
        return state._replace(is_healthy=self.is_healthy)


def programs_with(check: str) -> list[Program]:
    protocol = CHECKS[check].protocol
    suitable = [ports for ports in PORTS if not protocol or any(port.endswith(protocol) for port in ports)]
    cases = itertools.product(MODES, suitable)
    return [Program(number, mode, ports, check) for number, (mode, ports) in enumerate(cases, start=2)]


def target_of(spec: CheckSpec) -> str:
    if spec.http:
        return urlsplit(spec.http).netloc
    return spec.tcp or spec.udp or spec.grpc or spec.h2ping or spec.script[-1].split()[-1]


async def resolve(host: SimulatedHost, name: str) -> set[tuple[str, int]]:
    reply = await host.dns(f"{name}.service.coord", "SRV")
    addresses = {str(record.rname): str(record.rdata) for record in reply.ar if record.rtype == QTYPE.A}
    return {(addresses[str(record.rdata.target)], record.rdata.port) for record in reply.rr}


async def report_ttl(host: SimulatedHost, program: Program) -> None:
    """Report as a program does that knows the ids of its services, and of no UDP twin."""
    for suffix in {"", *(f":{number}" for number, _ in program.ports)}:
        await host.http("PUT", f"/v1/agent/check/pass/service:container:{program.name}{suffix}")


@pytest.mark.parametrize("check", CHECKS)
async def test_names_resolve_exactly_while_the_program_is_healthy(check: str, monkeypatch: pytest.MonkeyPatch) -> None:
    engine, programs = Replay("docker"), programs_with(check)

    async def probe(spec: CheckSpec, network: object) -> Outcome:
        target, protocol = target_of(spec), "udp" if spec.udp else "tcp"
        return Outcome("passing" if any(program.accepts(target, protocol) for program in programs) else "critical", "")

    monkeypatch.setattr(asyncio, "open_unix_connection", engine.connect)
    monkeypatch.setattr("coordd_agent.services.runner.probe_of", lambda kind: probe)
    async with SimulatedCluster() as cluster:
        host = await cluster.start_agent(
            address=HOST_ADDRESS,
            containers=ContainerSettings(socket="/run/engine.sock"),
            checks=CheckSettings(scripts="all"),
        )
        for turn in range(3):  # neighbours differ in their health, so that a probe of the wrong program shows
            for program in programs:
                program.is_healthy = (program.number + turn) % 2 == 0
                for state in program.containers(engine):
                    engine.put(state)
            await asyncio.sleep(SETTLE_S)
            if "ttl" in check.lower():
                await asyncio.sleep(SETTLE_S)  # for the last turn's reports to expire
                await asyncio.gather(*(report_ttl(host, program) for program in programs if program.is_healthy))
                await asyncio.sleep(1)
            wrong = [
                f"{program}: {name} gives {answer}"
                for program in programs
                for name, endpoints in program.names().items()
                if (answer := await resolve(host, name)) != (endpoints if program.is_healthy else set())
            ]
            assert not wrong, "\n".join(wrong)
