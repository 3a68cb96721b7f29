"""The DNS clients of the agent and of the library, against a real Unbound."""

import asyncio
import contextlib
import itertools
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import dns.name
import pytest

from coordd.resolver.dns_query import query
from coordd_agent.dns.records import CNAME, A
from coordd_agent.dns.recursors import Recursors
from coordd_agent.dns.views import HostLookup
from coordd_agent.settings import DnsSettings
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, eventually
from tests.unit.agent.dns.programs import running
from tests.unit.agent.dns.sockets import HOST, answer, name_server

pytestmark = [pytest.mark.processes, pytest.mark.needs("unbound")]

ALIASES = ["chain", *(f"{letter * 60}.{letter * 60}" for letter in "abcde"), "db"]
ZONE = [
    "$ORIGIN example.com.",
    "$TTL 300",
    "@ SOA ns admin 1 1 1 1 60",
    "db A 192.0.2.1",
    *(f"many A 192.0.2.{number}" for number in range(40)),
    *(f"{alias} CNAME {target}" for alias, target in itertools.pairwise(ALIASES)),
]


@contextlib.asynccontextmanager
async def unbound(directory: Path, access: str = "allow") -> AsyncIterator[int]:
    """Run a recursor that knows only `ZONE`, and yield its port."""
    (port,) = own_ports(1)
    (directory / "zone").write_text("\n".join(ZONE) + "\n")
    (file := directory / "unbound.conf").write_text(
        f'server:\n interface: {HOST}@{port}\n use-syslog: no\n verbosity: 0\n chroot: ""\n username: ""\n'
        f' directory: "{directory}"\n pidfile: ""\n module-config: iterator\n access-control: {HOST}/32 {access}\n'
        " do-not-query-address: 0.0.0.0/0\n do-not-query-address: ::/0\n"
        "auth-zone:\n name: example.com\n zonefile: zone\n for-downstream: no\n"
    )

    def is_listening() -> bool:
        with contextlib.suppress(OSError), socket.create_connection((HOST, port)):
            return True
        return False

    async with running("unbound", "-d", "-c", str(file)):
        await eventually(is_listening)
        yield port


async def record_types(host: str, *servers: str) -> list[int]:
    """Resolve a service's host name. A recursor that seems silent fails the test."""
    recursors = Recursors(DnsSettings(recursors=servers, recursor_timeout_ms=int(2000 * TIMEOUT_S)))
    lookup = HostLookup(dns.name.from_text(host).to_wire(), A)
    async with asyncio.timeout(TIMEOUT_S):
        await recursors.resolve_hosts([lookup])
    return [record[1] for record in recursors.cached_records(lookup) or ()]


@pytest.mark.parametrize(("host", "types"), [("db", [A]), ("many", [A] * 40), ("chain", [CNAME] * 6 + [A])])
async def test_host_is_resolved_even_if_udp_truncates_it(tmp_path: Path, host: str, types: list[int]) -> None:
    async with unbound(tmp_path) as port:
        assert await record_types(f"{host}.example.com", f"{HOST}:{port}") == types


async def test_refusing_recursor_is_skipped_without_a_timeout(tmp_path: Path) -> None:
    """Unbound's refusal does not repeat the question."""
    async with unbound(tmp_path, "refuse") as port, name_server(lambda question: [answer(question)]) as second:
        assert await record_types("db.example.com", f"{HOST}:{port}", second.address) == [A]


async def test_query_reports_a_refusal(tmp_path: Path) -> None:
    async with unbound(tmp_path, "refuse") as port:
        assert query(HOST, port, "db.example.com", "A", TIMEOUT_S).status == "REFUSED"
