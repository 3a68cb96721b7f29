"""What hostile queries, responses and catalog entries cost the DNS server, in steps and bytes."""

import asyncio
import socket
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from itertools import cycle
from typing import Any

import dns.message
import pytest

from coordd_agent.dns import records
from coordd_agent.dns import server as server_module
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.recursors import Recursors
from coordd_agent.dns.resolver import Resolver
from coordd_agent.dns.views import HostLookup
from coordd_agent.settings import DnsSettings
from tests.support.costs import measured
from tests.support.dns_catalog import large
from tests.support.waiting import TIMEOUT_S
from tests.unit.agent.dns.sockets import HOST, question, serving

MIB = 1 << 20
A_RECORD = b"\0\1\0\1\0\0\1\0\0\4\x0a\0\0\1"
LONGEST_NAME = b"\x3e" + b"\x3e".join([b"a" * 62] * 4) + b"\0"


def executed_lines(work: Callable[[], object]) -> int:
    """Count the lines that `work` runs. Unlike `measured`, this sees loops that call no function."""
    lines = 0

    def count(*_: object) -> Any:
        nonlocal lines
        lines += 1
        return count

    before = sys.gettrace()
    sys.settrace(count)
    try:
        work()
    finally:
        sys.settrace(before)
    return lines


@pytest.mark.slow
@pytest.mark.parametrize("function", [records.ip_of, records.domain_name, records.host_name])
def test_memoized_addresses_are_bounded_in_bytes(function: Callable[[str], object]) -> None:
    with measured() as cost:
        for number in range(500):
            assert function(f"{number}/" + "\U0001f600" * 16_000) is None
    assert cost.retained < 10 * MIB


@pytest.mark.slow
def test_random_names_fill_only_the_packet_cache() -> None:
    resolver = Resolver(large(3), DnsSettings(packet_cache_entries=16))
    packets = [question(f"{number}.{'t' * 60}.big.service.coord").to_wire() for number in range(300)]
    with measured() as cost:
        for packet in packets * 2:
            assert resolver.reply(packet, Transport.UDP, HOST)
    assert cost.retained < 64 * 1024


@pytest.mark.parametrize(
    "additional",
    [
        b"\1a" * 30_000 + b"\0" + A_RECORD,
        b"\0\0\x29\x10\0\0\0\0\0" + (60_000).to_bytes(2) + b"\0\x0c\0\0" * 15_000,
    ],
    ids=["labels", "options"],
)
def test_query_with_thousands_of_parts_is_cheap(additional: bytes) -> None:
    resolver, packet = Resolver(large(1), DnsSettings()), question().to_wire()
    query = packet[:10] + b"\0\1" + packet[12:] + additional
    assert executed_lines(lambda: resolver.reply(query, Transport.TCP, HOST)) < 10_000


@pytest.mark.parametrize("qtype", ["A", "AAAA", "SRV"])
def test_trace_costs_the_same_for_each_instance(qtype: str) -> None:
    def lines_of_trace(count: int) -> int:
        resolver, packet = Resolver(large(count), DnsSettings()), question("big.service.coord", qtype).to_wire()
        return executed_lines(lambda: asyncio.run(resolver.trace(packet)))

    lines_of_trace(400)  # the first call may import modules, and memoizes the addresses
    assert lines_of_trace(400) < 5 * lines_of_trace(100)


def test_reverse_lookup_does_not_scan_the_nodes() -> None:
    resolver = Resolver(large(2000), DnsSettings())
    first, second = (question(f"{host}.7.0.10.in-addr.arpa", "PTR").to_wire() for host in (1, 2))
    resolver.reply(first, Transport.UDP, HOST)
    with measured(memory=False) as cost:
        reply = resolver.reply(second, Transport.UDP, HOST)
    assert str(dns.message.from_wire(reply).answer[0][0]) == "h1751.node.dc1.coord."
    assert cost.steps < 1000


def recursors_that_answer(count: int, answers: bytes) -> Recursors:
    class Answering(Recursors):
        async def forward(self, packet: bytes, question: bytes, over_tcp: bool) -> bytes:
            return b"\0\0\x80\0\0\1" + count.to_bytes(2) + bytes(4) + question + answers

    return Answering(DnsSettings(recursors=(HOST,)))


async def test_chain_of_compression_pointers_is_not_followed() -> None:
    host, start = HostLookup(b"\1a\0", 1), 12 + 7 + 11
    chain = b"\xc0\x0c" + b"".join((0xC000 + start + 2 * link).to_bytes(2) for link in range(8000))
    text = b"\0\0\x10\0\1\0\0\0\0" + len(chain).to_bytes(2) + chain
    recursors = recursors_that_answer(3, text + 2 * (chain[-2:] + A_RECORD))
    await recursors.resolve_hosts([host])
    assert recursors.cached_records(host) == ()


async def test_only_the_first_records_of_a_recursor_are_read() -> None:
    host = HostLookup(b"\1a" * 127 + b"\0", 1)
    recursors = recursors_that_answer(4000, 4000 * (b"\xc0\x0c" + A_RECORD))
    with measured(memory=False) as cost:
        await recursors.resolve_hosts([host])
    assert len(recursors.cached_records(host) or ()) == 64
    assert cost.steps < 50_000


@pytest.mark.slow
async def test_cached_hosts_are_bounded_in_bytes() -> None:
    recursors = recursors_that_answer(64, 64 * (LONGEST_NAME + b"\0\5\0\1\0\0\1\0\0\xfd" + LONGEST_NAME))
    with measured() as cost:
        for number in range(200):
            await recursors.resolve_hosts([host := HostLookup(b"\3%03d\0" % number, 1)])
    assert len(recursors.cached_records(host) or ()) == 64
    assert cost.retained < 6 * MIB


@pytest.mark.parametrize(
    ("kind", "clients", "slice_s"),
    [(socket.SOCK_DGRAM, 1, 0), (socket.SOCK_STREAM, 1, 60), (socket.SOCK_STREAM, 10, 0)],
    ids=["slow over UDP", "pipelined over TCP", "slow over many connections"],
)
async def test_burst_of_queries_yields_to_the_event_loop(
    kind: int, clients: int, slice_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "SLICE_S", slice_s)
    per_iteration = Counter[int]()
    async with serving(large(3), DnsSettings()) as (server, port):
        counters = server._resolver.counters
        with ExitStack() as stack:
            sockets = [stack.enter_context(socket.socket(socket.AF_INET, kind)) for _ in range(clients)]
            for client in sockets:
                client.connect((HOST, port))
            for number, client in zip(range(50), cycle(sockets)):
                client.send(question(f"t{number}.big.service.coord").to_wire(prepend_length=kind == socket.SOCK_STREAM))
            async with asyncio.timeout(TIMEOUT_S):
                while (before := counters.built) < 50:
                    await asyncio.sleep(0)
                    per_iteration[counters.built - before] += 1
    assert max(per_iteration) <= 2
