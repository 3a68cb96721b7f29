"""Fuzz the agent's DNS resolver with mutated queries.

    python -m tests.unit.agent.dns.random_packets --packets 1000000 --seed 1

No packet may cause an internal error, a response that dnspython can't parse, or one above the requested size. At the
end, the packet cache must be within its limits, and memory must not have grown since the first tenth of the run.
"""

import argparse
import random
import sys
import time
from collections import Counter

import dns.edns
import dns.message

from coordd.messages.command import ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.question import MalformedQuery, read_question
from coordd_agent.dns.recursors import _addresses
from coordd_agent.dns.resolver import PendingQuery, Resolver
from coordd_agent.info import memory_bytes
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, node, server

__all__ = ["Outcome", "run"]

MAX_GROWTH = 8 << 20
KNOWN = ["web.service", "v1.web.service", "big.service", "h1.node", "0a000001.addr", "q.query", "outside.service", ""]
LABELS = [
    "service",
    "node",
    "addr",
    "query",
    "connect",
    "dc1",
    "dc",
    "_tcp",
    "_web",
    "x" * 63,
    "a",
    "web",
    "coord",
    "consul",
]


class Outcome:
    def __init__(self) -> None:
        self.replies: Counter[str] = Counter()
        self.seconds = 0.0
        self.slowest_ms = 0.0
        self.growth = 0


def catalog() -> HandmadeCatalog:
    result = HandmadeCatalog()
    result.server_list = (server("s1", "10.7.0.1"),)
    result.prepared = {"q": PreparedQuery("web")}
    result.add(node("h1", "10.0.0.1", {"k": "v" * 100}), ServiceDefinition("web", "web", ("v1",), port=80), "passing")
    result.add(node("h1", "10.0.0.1"), ServiceDefinition("out", "outside", address="web.service.coord"), "passing")
    for number in range(40):
        result.add(node(f"b{number}", f"fd00::{number:x}"), ServiceDefinition("big", "big", port=number), "passing")
    return result


def question(rng: random.Random) -> bytes:
    parts = rng.choices(LABELS, k=rng.randrange(5)) if rng.random() < 0.3 else [rng.choice(KNOWN)]
    name = ".".join(filter(None, [*parts, rng.choice(["coord", "consul", "in-addr.arpa", "ip6.arpa", "example.com"])]))
    options = [dns.edns.ECSOption("10.0.0.0", rng.randrange(33))] if rng.random() < 0.2 else []
    size = rng.choice([0, 1, 512, 513, 1232, 65_535])
    qtype = rng.choice(["A", "AAAA", "SRV", "TXT", "ANY", "PTR", "NS", "SOA", "MX"])
    return dns.message.make_query(
        name[:250], qtype, use_edns=0 if size else -1, payload=size, options=options
    ).to_wire()


def mutate(rng: random.Random, good: bytes, other: bytes) -> bytes:
    packet = bytearray(good)
    for _ in range(rng.randrange(5)):
        at = rng.randrange(2, len(packet))
        kind = rng.randrange(6)
        if kind == 0:
            packet[at] = rng.randrange(256)
        elif kind == 1:
            packet[at] ^= 1 << rng.randrange(8)
        elif kind == 2:
            packet[at : at + 2] = bytes([0xC0 | rng.randrange(64), rng.randrange(256)])  # a random compression pointer
        elif kind == 3:
            packet[at:at] = packet[at : at + rng.randrange(64)]
        elif kind == 4:
            packet = packet[:at] + other[rng.randrange(len(other)) :]
        elif rng.random() < 0.3:
            del packet[at:]
        if len(packet) < 3:
            break
    return bytes(packet)


def has_empty_client_subnet(packet: bytes) -> bool:
    """Return whether the query has a client subnet of family 0 (RFC 7871, 7.1.2), which dnspython can't parse."""
    try:
        edns = read_question(packet).edns
    except MalformedQuery:
        return False
    return edns is not None and edns.subnet[:2] == b"\0\0"


def max_response_size(packet: bytes, transport: Transport, settings: DnsSettings) -> int:
    if transport is Transport.TCP:
        return 65_535
    try:
        edns = read_question(packet).edns
    except MalformedQuery:
        return 512
    size = max(512, edns.size if edns else 0)
    return size if transport is Transport.LOOPBACK else min(size, settings.udp_max_bytes)


def run(packets: int, seed: int) -> Outcome:
    """Send mutated packets. An AssertionError includes the packet that failed."""
    rng, outcome = random.Random(seed), Outcome()
    settings = DnsSettings(packet_cache_entries=1_000)
    resolver = Resolver(catalog(), settings, random.Random(seed))
    good = [question(rng) for _ in range(2_000)]
    before = 0
    for number in range(packets):
        packet = mutate(rng, rng.choice(good), rng.choice(good))
        transport = rng.choice(list(Transport))
        began = time.thread_time()
        try:
            reply = resolver.reply(packet, transport, "127.0.0.1")
            took = time.thread_time() - began
            assert not isinstance(reply, PendingQuery)
            assert not resolver.counters.failed
            if reply is not None and has_empty_client_subnet(packet):
                outcome.replies["no subnet"] += 1
            elif reply is not None:
                message = dns.message.from_wire(reply, ignore_trailing=False)
                outcome.replies[message.rcode().name] += 1
                assert len(reply) <= max_response_size(packet, transport, settings)
            else:
                outcome.replies["no reply"] += 1
            _addresses(packet, 12)  # the parser for upstream responses
        except Exception as error:
            raise AssertionError(f"seed {seed}, packet {number}, {transport.value}: {packet.hex()}") from error
        outcome.seconds += took
        outcome.slowest_ms = max(outcome.slowest_ms, took * 1000)
        if number == packets // 10:
            before = memory_bytes()
    outcome.growth = memory_bytes() - before
    assert all(len(packed) <= settings.packet_cache_entries for packed in resolver.packed.values())
    return outcome


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--packets", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    outcome = run(options.packets, options.seed)
    shown = ", ".join(f"{count:,} {name}" for name, count in outcome.replies.most_common())
    sys.stdout.write(
        f"{options.packets:,} packets, seed {options.seed}: {shown}\n"
        f"{outcome.seconds / options.packets * 1e6:.0f} µs of CPU time each, at most {outcome.slowest_ms:.0f} ms; "
        f"memory grew by {outcome.growth / 1024:,.0f} KiB\n"
    )
    return int(outcome.growth > MAX_GROWTH)


if __name__ == "__main__":
    raise SystemExit(main())
