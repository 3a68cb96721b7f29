"""A real cluster with a real agent, for the benches of DNS."""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import dns.exception
import dns.message
import dns.query

from coordd.client import request_types
from coordd.client.blocking import Client
from coordd.messages.command import CheckDefinition, CheckStatus, Register, ServiceDefinition
from coordd.processes.children import Daemon
from coordd.testing.programs import LocalAgent
from tests.e2e.cluster import ServerCluster
from tests.support.ports import own_ports

HOST = "127.0.0.1"


@contextlib.contextmanager
def agent(cluster: ServerCluster, directory: Path, name: str = "h0", **tables: Any) -> Iterator[tuple[Daemon, int]]:
    """Its process and its DNS port. `tables`: of its configuration."""
    (port,) = own_ports(1)
    started = LocalAgent(directory, name, (port, 0))
    dns = {"address": f"{HOST}:{port}", **tables.pop("dns", {})}
    started.configure(cluster.servers[:1], {"http": {"address": ""}, "dns": dns, **tables})
    started.start()
    try:
        started.wait_ready()
        yield started.daemon, port
    finally:
        started.stop()


def address(node: int) -> str:
    return f"10.{node >> 16}.{node >> 8 & 255}.{node & 255}"


def services_of(node: int, nodes: int, services: int, instances: int) -> list[int]:
    """The services of which a node has an instance: each service has them on nodes next to each other."""
    return [slot // instances for slot in range(node, services * instances, nodes)]


def register(client: Client, node: int, services: Iterable[str], status: CheckStatus = "passing") -> None:
    """Services on a node, and one check that counts for all of them."""
    definitions = tuple(ServiceDefinition(name, name, ("v1",), port=8000) for name in services)
    check = CheckDefinition("up", "up", status)
    command = Register(f"n{node}", address(node), services=definitions, checks=(check,))
    client.ask(request_types.write(command))


def addresses(port: int, name: str, timeout: float = 1.0) -> frozenset[str] | None:
    """What an agent answers to an A question over TCP, all of them; None for no answer."""
    query = dns.message.make_query(name, "A")
    try:
        reply = dns.query.tcp(query, HOST, port=port, timeout=timeout)
    except (dns.exception.DNSException, OSError):
        return None
    return frozenset(record.address for rrset in reply.answer for record in rrset)
