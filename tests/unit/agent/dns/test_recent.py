"""Answers whose orders don't all fit the packet cache are cheap at any query rate, and still take turns."""

from collections.abc import Callable
from functools import partial

import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.query import ServiceHealth
from coordd_agent.dns import recent
from coordd_agent.dns import resolver as resolver_module
from coordd_agent.dns.packet_cache import MISS
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.resolver import Resolver
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import large, node
from tests.unit.agent.dns.sockets import HOST
from tests.unit.agent.dns.turns import TCP, UDP, answers, new_resolver, packet, replies, shares, with_addresses

ENCODING_S = 0.001
SRV = packet("big.service.coord", "SRV", 1232)


class Clock:
    """Time passes only in `ask`, and only encoding takes CPU time."""

    def __init__(self) -> None:
        self.now, self.encoded = 1000.0, 0

    def monotonic(self) -> float:
        return self.now

    def thread_time(self) -> float:
        return self.encoded * ENCODING_S

    def ask(self, resolver: Resolver, query: bytes, pause_s: float, transport: Transport = UDP) -> bytes:
        """Return the first record, by the path that the server takes."""
        self.now += pause_s
        cached = b"" if transport is TCP else next(resolver.ready(transport).get(query[2:], MISS))
        return answers(query[:2] + cached if cached else resolver.reply(query, transport, HOST), 1)[0]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock, pack = Clock(), resolver_module.pack

    def counting(*arguments: object) -> bytes:
        clock.encoded += 1
        return pack(*arguments)

    monkeypatch.setattr(recent, "time", clock)
    monkeypatch.setattr(resolver_module, "pack", counting)
    return clock


def with_cache(instances: int, cache_bytes: int) -> Resolver:
    return new_resolver(large(instances), DnsSettings(packet_cache_bytes=cache_bytes))


def with_host_names() -> Resolver:
    return new_resolver(with_addresses(*map("db{}.example.com".format, range(130))))


ONLY_ROTATION_FITS, NOTHING_FITS = partial(with_cache, 60, 1 << 17), partial(with_cache, 60, 1 << 16)


@pytest.mark.parametrize("transport", [UDP, TCP])
@pytest.mark.parametrize(
    ("create", "query"),
    [(ONLY_ROTATION_FITS, SRV), (NOTHING_FITS, SRV), (with_host_names, packet("web.service.coord"))],
    ids=["only the rotation fits", "nothing fits", "host names"],
)
def test_burst_of_queries_reuses_responses_until_the_view_changes(
    clock: Clock, create: Callable[[], Resolver], query: bytes, transport: Transport
) -> None:
    resolver = create()
    firsts = [clock.ask(resolver, query, 0.0001, transport) for _ in range(300)]
    assert clock.encoded < 25
    assert len(set(firsts[100:])) >= 6
    for service in ("big", "web"):
        resolver.view_changed(ServiceHealth(service))
    assert (resolver.packed[transport].bytes, resolver.ready(transport)) == (0, {})


@pytest.mark.parametrize("transport", [UDP, TCP])
def test_infrequent_queries_take_exact_turns(clock: Clock, transport: Transport) -> None:
    resolver = ONLY_ROTATION_FITS()
    firsts = [clock.ask(resolver, SRV, 0.2, transport) for _ in range(2 + 120)]
    assert shares(firsts[2:]) == [2] * 60


def test_frequent_queries_are_even_over_time(clock: Clock) -> None:
    resolver = ONLY_ROTATION_FITS()
    counts = shares(clock.ask(resolver, SRV, 0.002) for _ in range(18_000))
    assert len(counts) == 60
    assert 200 < counts[0] <= counts[-1] < 400
    assert clock.thread_time() < 0.011 * 36


@pytest.mark.slow
def test_instances_get_traffic_if_not_even_the_rotation_fits(clock: Clock) -> None:
    resolver = NOTHING_FITS()
    assert len({clock.ask(resolver, SRV, 0.2) for _ in range(400)}) == 60


def test_frequent_question_does_not_starve_another(clock: Clock) -> None:
    resolver, other, firsts = NOTHING_FITS(), packet("BIG.service.coord", "SRV", 1232), set()
    for _ in range(50):
        for _ in range(20):
            clock.ask(resolver, SRV, 0.01)
        firsts.add(clock.ask(resolver, other, 0))
    assert len(firsts) > 20


@pytest.mark.parametrize(("name", "qtype"), [("web.service", "A"), ("web.service", "SRV"), ("alias.node", "ANY")])
def test_orders_that_are_no_rotation_are_reused(clock: Clock, name: str, qtype: str) -> None:
    catalog = large(9)
    for number, address in enumerate(("big.service.coord", "big.service.consul")):
        catalog.add(node("alias", address), ServiceDefinition(f"web{number}", "web", address=address), "passing")
    sent = replies(new_resolver(catalog), packet(f"{name}.coord", qtype), 100)
    assert clock.encoded < 25
    assert len(set(sent[50:])) > 3


def test_many_large_services_do_not_evict_each_other(clock: Clock) -> None:
    resolver = with_cache(100, 1 << 18)
    queries = [packet("big.service.coord", "SRV", size) for size in range(600, 610)]
    for query in queries * 15:
        clock.ask(resolver, query, 0)
    encoded = clock.encoded
    for query in queries * 5:
        clock.ask(resolver, query, 0)
    assert clock.encoded - encoded <= len(queries)


@pytest.mark.parametrize("filled", [0.55, 1])
def test_service_takes_exact_turns_in_a_filled_cache(clock: Clock, filled: float) -> None:
    resolver = with_cache(24, 1 << 20)
    for number in range(int(filled * 1000)):
        resolver.packed[UDP].put(b"%d" % number, bytes(1000), ())
    assert shares(answers(reply)[0] for reply in replies(resolver, packet("big.service.coord", "SRV"), 72)) == [3] * 24
    assert clock.encoded == 2 + 24
