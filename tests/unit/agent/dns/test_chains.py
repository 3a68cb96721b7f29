"""Answers for host names: CNAME chains through the catalog and through recursors, at every size limit."""

import asyncio
import random
from typing import NamedTuple
from unittest import mock

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.messages.command import ServiceDefinition
from coordd.messages.query import NodeCatalog
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.recursors import Recursors
from coordd_agent.dns.resolver import PendingQuery, Resolver
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, node
from tests.unit.agent.dns.client import strings
from tests.unit.agent.dns.sockets import HOST, Zone, zone_response

START = "db.service.coord."
RECURSORS = (HOST,)


class Link(NamedTuple):
    kind: str
    length: int


class Chain(NamedTuple):
    """The names after `START`. The last one has the addresses, or with `loop` points back to that name."""

    links: list[Link]
    ipv4: int
    ipv6: int
    loop: int | None = None


def name_of(number: int, link: Link) -> str:
    """Return a name that shares few suffixes with others, so that compression saves little."""
    if link.kind != "outside":
        return f"n{number}{'x' * min(link.length, 55)}.{link.kind}.coord."
    return "".join(f"{'x' * min(50, rest)}." for rest in range(link.length, 0, -50)) + f"example{number}."


def build(chain: Chain) -> tuple[HandmadeCatalog, Zone, dict[str, set[str]]]:
    """Return the catalog, the recursor's records, and the addresses of each type at the end of the chain."""
    names = [START, *(name_of(number, link) for number, link in enumerate(chain.links))]
    addresses = [f"10.1.0.{n}" for n in range(chain.ipv4)] + [f"fd00::1:{n}" for n in range(chain.ipv6)]
    addresses = addresses[:1] if names[-1].endswith(".node.coord.") else addresses
    last = addresses if chain.loop is None else [names[chain.loop % (len(names) - 1)]]
    catalog, zone = HandmadeCatalog(), Zone()
    for name, targets in zip(names, [*([name] for name in names[1:]), last], strict=True):
        label, _, rest = name.partition(".")
        for number, target in enumerate(targets):
            if rest == "node.coord.":
                catalog.add_node(node(label, target, {"key": "value"}))
            elif rest == "service.coord.":
                service = ServiceDefinition(f"{label}-{number}", label, address=target)
                catalog.add(node("h1", "10.0.0.1", {"key": "value"}), service, "passing")
            else:
                zone.setdefault(name, []).append(target)
    return catalog, zone, {"A": {a for a in addresses if "." in a}, "AAAA": {a for a in addresses if ":" in a}}


class Agent:
    """A resolver whose recursor serves `zone`, or is unreachable if that is None."""

    def __init__(self, catalog: HandmadeCatalog, zone: Zone | None, settings: DnsSettings | None = None) -> None:
        self.resolver = Resolver(catalog, settings or DnsSettings(recursors=RECURSORS), random.Random(1))
        self._zone = zone

    async def ask(self, qtype: str, size: int | None = 0) -> dns.message.Message:
        """Query `START`, over TCP if `size` is None."""
        query = dns.message.make_query(START, qtype, use_edns=0 if size else -1, payload=size)
        reply = self.resolver.reply(query.to_wire(), Transport.TCP if size is None else Transport.LOOPBACK, HOST)
        if isinstance(reply, PendingQuery):
            with mock.patch.object(Recursors, "_query_upstream", self._recursor):
                reply = await self.resolver.complete(reply)
        assert size is None or len(reply) <= max(512, size)
        assert not self.resolver.counters.failed
        return dns.message.from_wire(reply, one_rr_per_rrset=True)

    async def _recursor(self, packet: bytes, question: bytes, over_tcp: bool) -> bytes | None:
        return None if self._zone is None else zone_response(self._zone, dns.message.from_wire(packet), over_tcp)


def follow(name: str, section: list[dns.rrset.RRset]) -> set[str]:
    """Return the addresses that a stub resolver finds by reading a section in order."""
    addresses = set()
    for rrset in section:
        if str(rrset.name) == name and rrset.rdtype == dns.rdatatype.CNAME:
            name = str(rrset[0].target)
        elif str(rrset.name) == name and rrset.rdtype in (dns.rdatatype.A, dns.rdatatype.AAAA):
            addresses.add(rrset[0].address)
    return addresses


async def check(chain: Chain, size: int | None, settings: DnsSettings) -> None:
    catalog, zone, expected = build(chain)
    agent = Agent(catalog, zone, settings)
    for qtype in ("A", "AAAA", "SRV", "TXT", "MX", "CNAME", "ANY") * 3:  # built, rotated and cached
        reply = await agent.ask(qtype, size)
        is_truncated = bool(reply.flags & dns.flags.TC)
        assert not (is_truncated and size is None)
        assert qtype == "ANY" or {dns.rdatatype.to_text(rrset.rdtype) for rrset in reply.answer} <= {qtype, "CNAME"}
        if chain.loop is not None and qtype in ("A", "AAAA", "ANY"):
            assert reply.rcode() == dns.rcode.SERVFAIL
            continue
        assert reply.rcode() == dns.rcode.NOERROR
        assert reply.answer or is_truncated
        if qtype in expected:
            addresses = follow(START, reply.answer)
            assert addresses <= expected[qtype]
            assert bool(addresses) == bool(expected[qtype])
            assert is_truncated or len(reply.answer) - len(addresses) == len(chain.links)
        elif qtype == "SRV" and expected["A"] and chain.loop is None:
            assert is_truncated or follow(str(reply.answer[0][0].target), reply.additional)


LINKS = st.builds(Link, st.sampled_from(["outside", "outside", "service", "node"]), st.integers(1, 220))
CHAINS = st.builds(
    Chain,
    st.lists(LINKS, min_size=1, max_size=16),
    st.sampled_from([0, 1, 2, 40]),
    st.sampled_from([0, 1, 20]),
    st.sampled_from([None] * 8 + [0, 1, 5]),
)


@pytest.mark.slow
@given(CHAINS, st.sampled_from([0, 0, 512, 600, 1232, 4096, None]), st.booleans(), st.integers(1, 8))
def test_answer_is_usable_and_has_only_the_requested_type(
    chain: Chain, size: int | None, compression: bool, limit: int
) -> None:
    asyncio.run(check(chain, size, DnsSettings(recursors=RECURSORS, compression=compression, udp_answer_limit=limit)))


@pytest.mark.slow
@pytest.mark.parametrize(("size", "links"), [(0, 1), (1232, 4), (4096, 16)])
async def test_chain_is_truncated_only_beyond_the_size_limit(size: int, links: int) -> None:
    outcomes = set()
    for length in range(1, 221, 3 if size < 4096 else 12):
        chain = Chain([Link("outside", 218)] * links + [Link("outside", length)], 1, 0)
        agent = Agent(*build(chain)[:2])
        whole, reply = await agent.ask("A", 65_000 if size else None), await agent.ask("A", size)
        fits = len(whole.to_wire()) <= max(512, size)
        assert follow(START, reply.answer) == {"10.1.0.0"}
        assert (not reply.flags & dns.flags.TC) == fits
        outcomes.add(fits)
    assert outcomes == {True, False}


async def test_chain_of_a_cloud_database_fits_without_edns() -> None:
    reply = await Agent(*build(Chain([Link("outside", 36)] * 5, 1, 0))[:2]).ask("A")
    assert (len(reply.answer), follow(START, reply.answer), reply.flags & dns.flags.TC) == (6, {"10.1.0.0"}, 0)


async def test_failed_recursor_leaves_the_cname_for_the_client_to_follow() -> None:
    agent = Agent(build(Chain([Link("outside", 2)], 1, 0))[0], None)
    for qtype in ("A", "AAAA", "ANY") * 2:
        reply = await agent.ask(qtype)
        assert (reply.rcode(), strings(reply.answer)) == (dns.rcode.NOERROR, [f"{START} 0 IN CNAME xx.example0."])
        assert not reply.authority, "a SOA record would let resolvers cache the missing address"
    assert strings((await agent.ask("SRV")).answer) == [f"{START} 0 IN SRV 1 1 0 xx.example0."]


@pytest.mark.parametrize("qtype", ["AAAA", "TXT", "HTTPS"])
@pytest.mark.parametrize("holder", ["another instance", "tagged address", "node"])
@pytest.mark.parametrize("recursor", ["none", "unreachable", "IPv4", "both families"])
async def test_name_with_an_ip_address_has_no_cname(recursor: str, holder: str, qtype: str) -> None:
    catalog, host = HandmadeCatalog(), node("h1", "db.example", tagged={"lan_ipv4": "10.0.0.1"})
    address = {"another instance": "db.example", "tagged address": "", "node": "h1.node.coord"}[holder]
    catalog.add(host, ServiceDefinition("db1", "db", address=address), "passing")
    if holder == "another instance":
        catalog.add(host, ServiceDefinition("db2", "db", address="10.0.0.1"), "passing")
    zones = {"IPv4": {"db.example.": ["10.0.0.2"]}, "both families": {"db.example.": ["10.0.0.2", "fd00::2"]}}
    agent = Agent(catalog, zones.get(recursor), DnsSettings() if recursor == "none" else None)
    reply = await agent.ask(qtype)
    aliases = [str(rrset[0].target) for rrset in reply.answer if rrset.rdtype == dns.rdatatype.CNAME]
    assert (reply.rcode(), aliases) == (dns.rcode.NOERROR, ["h1.node.coord."] if holder == "node" else [])
    assert follow(START, reply.answer) == ({"fd00::2"} if (recursor, qtype) == ("both families", "AAAA") else set())
    assert follow(START, (await agent.ask("A")).answer) == {"10.0.0.1"}


@pytest.mark.parametrize("kind", ["service", "outside"])
async def test_host_name_supplies_the_family_that_other_instances_lack(kind: str) -> None:
    catalog, zone, expected = build(Chain([Link(kind, 1)], 3, 0))
    catalog.add(node("h2", "fd00::2"), ServiceDefinition("db2", "db"), "passing")
    agent, first = Agent(catalog, zone), set()
    for _ in range(40):  # built, rotated and cached
        answer = (await agent.ask("A")).answer
        assert strings(answer) == [f"{START} 0 IN A {address}" for address in sorted(expected["A"])]
        first.add(answer[0][0].address)
    assert first == expected["A"]


async def test_views_of_a_chain_are_fetched_one_after_another() -> None:
    catalog, zone, _ = build(Chain([Link("node", 0)] * 16, 1, 0))
    catalog.unknown |= {NodeCatalog(f"n{number}") for number in range(16)}
    reply = await Agent(catalog, zone, DnsSettings(max_wait_ms=30_000)).ask("A")
    assert follow(START, reply.answer) == {"10.1.0.0"}


async def test_missing_view_of_a_target_gives_servfail() -> None:
    catalog, zone, _ = build(Chain([Link("node", 0)], 1, 0))
    catalog.unknown.add(NodeCatalog("n0"))
    with mock.patch.object(catalog, "wait_for", mock.AsyncMock()):
        agent = Agent(catalog, zone)
        assert (await agent.ask("A")).rcode() == dns.rcode.SERVFAIL
        assert (await agent.ask("SRV")).answer


async def test_host_name_under_arpa_is_resolved() -> None:
    catalog = HandmadeCatalog()
    catalog.add(node("h1", "nas.home.arpa"), ServiceDefinition("db", "db"), "passing")
    reply = await Agent(catalog, {"nas.home.arpa.": ["192.168.1.2"]}).ask("A")
    assert follow(START, reply.answer) == {"192.168.1.2"}
