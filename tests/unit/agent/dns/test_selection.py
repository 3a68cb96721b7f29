"""Selection and order of instances in DNS responses: tags, locality, and the minimum share of instances."""

import asyncio
import re
import tomllib
from pathlib import Path

import dns.edns
import dns.message
import dns.rcode
import pytest

from coordd.errors import InvalidError
from coordd.messages.client import DnsTrace
from coordd.messages.command import CheckDefinition, CheckStatus, Register, ServiceDefinition
from coordd.messages.coordinate import Coordinate
from coordd.messages.prepared_query import PreparedQuery, PreparedQueryInfo
from coordd.messages.query import Health, ServiceHealth
from coordd.services.query_selection import select_instances
from coordd.settings.config import build
from coordd_agent.catalog.locality import Location
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.recursors import Recursors
from coordd_agent.dns.selection import select
from coordd_agent.dns.views import Views
from coordd_agent.settings import DnsSettings
from coordd_agent.views.prepared_queries import instances_query, ttl_seconds
from tests.support.dns_catalog import HandmadeCatalog, large, node
from tests.support.state.harness import StateHarness
from tests.unit.agent.dns.client import DnsClient, strings


def web(*instances: tuple[str, CheckStatus], zones: str = "") -> HandmadeCatalog:
    """Return a catalog with an instance for each (tags, status), at 10.0.0.1 and up. `zones` has a letter for each."""
    catalog = HandmadeCatalog()
    for number, (tags, status) in enumerate(instances, 1):
        meta = {"zone": zones[number - 1]} if zones else {}
        service = ServiceDefinition(f"web{number}", "web", tags=tuple(tags.split()), port=80)
        catalog.add(node(f"h{number}", f"10.0.0.{number}", meta), service, status)
    return catalog


def hosts(client: DnsClient, name: str = "web.service.coord") -> str:
    """Return the last digit of each address in the response, sorted."""
    return "".join(line[-1] for line in strings(client.query(name).answer))


def test_several_tags_must_all_match() -> None:
    catalog = web(("v1 primary", "passing"), ("v1", "passing"), ("v2 primary", "passing"), ("a.b", "passing"))
    client = DnsClient(catalog)
    assert hosts(client, "v1.primary.web.service.coord") == hosts(client, "primary.v1.web.service.coord") == "1"
    assert hosts(client, "a.b.web.service.coord") == "4"  # a tag with a dot wins over two tags
    assert not hosts(client, "v1.v2.web.service.coord")
    assert not hosts(DnsClient(catalog, DnsSettings(several_tags=False)), "v1.primary.web.service.coord")


def with_ports() -> HandmadeCatalog:
    catalog = HandmadeCatalog()
    ports = (("http=80", "Metrics=91", "query=71"), ("http=80", "metrics=92"), ("metrics=x", 5), ("metrics=94",))
    for number, texts in enumerate(ports, 1):
        wan = {"wan": (f"1.1.1.{number}", 443)}
        service = ServiceDefinition("web", "web", (f"v{number}",), port=80, tagged_addresses=wan)
        status: CheckStatus = "critical" if number == 4 else "passing"
        catalog.add(node(f"h{number}", f"10.0.0.{number}"), service, status, ports=texts)
    return catalog


def srv_ports(client: DnsClient, name: str) -> list[int] | str:
    reply = client.query(f"{name}.coord", "SRV")
    return sorted(record.port for rrset in reply.answer for record in rrset) or dns.rcode.to_text(reply.rcode())


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("web.service", [80, 80, 80]),
        ("web.service.METRICS.port", [91, 92]),
        ("_web._tcp.service.metrics.port.dc1", [91, 92]),
        ("v2.web.service.metrics.port.dc1.dc", [92]),
        ("web.service.query.port", [71]),
        ("web.service.http.port.dc2.dc", [443, 443]),
        ("web.service.metrics.port.dc2", [91, 92]),
        ("web.service.dc2.dc.http.port", [443, 443]),
        ("v2.web.service.dc1.dc.metrics.port", [92]),
        ("_web._tcp.metrics.port", [91, 92]),
        ("_web._v2.metrics.port.dc1.dc", [92]),
        ("web.service.dc1.dc.metrics.port.dc2.dc", "NXDOMAIN"),
        ("h1.node.dc1.dc.metrics.port", "NXDOMAIN"),
        ("web.service.none.port", "NXDOMAIN"),
        ("v3.web.service.metrics.port", "NXDOMAIN"),
        ("web.service.port", "NXDOMAIN"),
        ("web.service.metrics.port.dc9", "NXDOMAIN"),
        ("web.service.metrics.port.http.port", "NXDOMAIN"),
        # Resolvers with QNAME minimisation ask for these first.
        *((name, "NOERROR") for name in ("port", "port.dc1.dc", "query.port", "service.query.port")),
        ("_tcp.service.metrics.port", "NOERROR"),
    ],
)
def test_named_port_selects_instances_and_their_port(name: str, expected: object) -> None:
    catalog = with_ports()
    catalog.joined["dc2"] = with_ports()
    assert srv_ports(DnsClient(catalog), name) == expected


def test_panic_threshold_counts_only_instances_with_the_named_port() -> None:
    for percent, expected in ((60, [91, 92]), (70, [91, 92, 94])):
        client = DnsClient(with_ports(), DnsSettings(min_answered_percent=percent))
        assert srv_ports(client, "web.service.metrics.port") == expected


def test_datacenter_named_port_keeps_its_names() -> None:
    there, here = web(("", "passing")), HandmadeCatalog()
    there.add_node(node("web.service", "10.0.0.7"))
    here.joined["port"] = there
    for client in (DnsClient(here), DnsClient(there, DnsSettings(datacenter="port"))):
        assert [hosts(client, f"{name}.port.coord") for name in ("web.service", "web.service.node")] == ["1", "7"]


def test_local_zone_comes_first() -> None:
    catalog = web(*[("", "passing")] * 6, zones="ababab")
    client = DnsClient(catalog, here=Location(zone="b"))
    for _ in range(20):
        assert hosts(client) == "246"  # three of six fit
    ordered = DnsClient(catalog, here=Location(zone="b")).query("web.service.coord", tcp=True)
    assert {record.address[-1] for record in list(ordered.answer[0])[:3]} == set("246")
    seen = {hosts(DnsClient(catalog, seed=seed)) for seed in range(20)}
    assert len(seen) > 5  # without a zone any three


def test_local_region_comes_after_the_local_zone() -> None:
    catalog = HandmadeCatalog()
    localities = [("us", "2"), ("eu", "1"), ("", ""), ("eu", "2"), ("eu", "1"), ("eu", "2")]
    for number, (region, zone) in enumerate(localities, 1):
        locality = {name: value for name, value in (("region", region), ("zone", zone)) if value}
        service = ServiceDefinition(f"web{number}", "web", port=80)
        catalog.add(node(f"h{number}", f"10.0.0.{number}"), service, "passing", **locality)
    for seed in range(10):
        reply = DnsClient(catalog, here=Location(zone="2", region="eu"), seed=seed).query("web.service.coord", tcp=True)
        order = [record.address[-1] for record in list(reply.answer[0])]
        assert (set(order[:2]), set(order[2:4]), set(order[4:])) == ({"4", "6"}, {"2", "5"}, {"1", "3"})


@pytest.mark.parametrize(
    ("near", "subnet", "order"),
    [
        ("_agent", "", "2134"),
        ("_ip", "", "2134"),
        ("_ip", "10.0.0.3/32", "3214"),
        ("h1", "", "1234"),
        ("h1", "10.0.0.3/32", "1234"),
        ("h4", "", "4"),
    ],
)
def test_prepared_query_sorts_by_distance(near: str, subnet: str, order: str) -> None:
    catalog = web(*[("", "passing")] * 4)
    catalog.prepared["q"] = PreparedQuery("web", near=near)
    # h1 to h3 are on a line, at 0, 1.4 and 3. h4 has no coordinate.
    catalog.coordinates = {f"h{number}": Coordinate((at, *[0.0] * 7)) for number, at in ((1, 0.0), (2, 1.4), (3, 3.0))}
    options = [dns.edns.ECSOption.from_text(subnet)] if subnet else []
    reply = DnsClient(catalog, here=Location("h2")).query("q.query.coord", size=1232, options=tuple(options))
    assert "".join(record.address[-1] for record in reply.answer[0]).startswith(order)


@pytest.mark.parametrize("transport", [Transport.UDP, Transport.TCP])
def test_near_ip_uses_the_client_address(transport: Transport) -> None:
    catalog = web(*[("", "passing")] * 3)
    catalog.prepared["q"] = PreparedQuery("web", near="_ip")
    catalog.coordinates = {f"h{number}": Coordinate((float(number), *[0.0] * 7)) for number in (1, 2, 3)}
    resolver = DnsClient(catalog, here=Location("h1")).resolver
    packet = dns.message.make_query("q.query.coord", "A").to_wire()

    def first(client: str) -> str:
        reply = resolver.reply(packet, transport, client)
        return str(dns.message.from_wire(reply).answer[0][0].address[-1])

    assert [first(client) for client in ("10.0.0.3", "::ffff:10.0.0.2", "127.0.0.1")] == ["3", "2", "1"]
    assert len({first("192.0.2.1") for _ in range(50)}) > 1, "the order is random for an unknown client"


@pytest.mark.parametrize(
    ("statuses", "floor", "answered"),
    [("pppc", 50, "123"), ("ppcc", 50, "12"), ("pccc", 50, "1234"), ("cccc", 50, "1234"), ("cccc", 0, "")],
)
def test_min_answered_percent_overrides_failing_checks(statuses: str, floor: int, answered: str) -> None:
    words: dict[str, CheckStatus] = {"p": "passing", "c": "critical"}
    catalog = web(*[("", words[letter]) for letter in statuses])
    assert hosts(DnsClient(catalog, DnsSettings(min_answered_percent=floor, udp_answer_limit=8))) == answered


def test_min_answered_percent_does_not_override_maintenance() -> None:
    catalog = web(("", "critical"), ("", "critical"))
    service = ServiceDefinition("web3", "web", port=80)
    catalog.add(node("h3", "10.0.0.3"), service, "critical", check_id="_service_maintenance:web3")
    assert hosts(DnsClient(catalog, DnsSettings(min_answered_percent=50))) == "12"


def test_selection_gives_a_reason_for_each_excluded_instance() -> None:
    catalog = web(("v1", "passing"), ("v2", "passing"), ("v1", "critical"), ("v1", "warning"))
    known = Views(catalog, DnsClient(catalog).resolver._conversions).service("web")
    assert known is not None
    verdicts = select(known, "v1", DnsSettings(only_passing=True))
    assert [verdict.reason for verdict in verdicts] == [
        "",
        "has no tag v1",
        "critical: c0",
        "warning: c0 (only_passing is set)",
    ]


# --- traces ---


def trace(client: DnsClient, name: str = "web.service.coord", qtype: str = "A") -> DnsTrace:
    return asyncio.run(client.resolver.trace(dns.message.make_query(name, qtype).to_wire()))


@pytest.fixture
def catalog() -> HandmadeCatalog:
    result = HandmadeCatalog()
    instances: list[tuple[str, str, str, int, CheckStatus]] = [
        ("a", "", "v1", 1, "passing"),
        ("b", "10.0.0.1", "v1", 1, "passing"),
        ("c", "10.0.0.3", "v1", 2, "critical"),
        ("d", "10.0.0.4", "v2", 2, "passing"),
        ("e", "fd00::5", "v1", 2, "passing"),
        ("f", "db.example.com", "v1", 2, "passing"),
    ]
    for name, address, tag, port, status in instances:
        result.add(node("h1", "10.0.0.1"), ServiceDefinition(name, "web", (tag,), address, port), status)
    return result


def reasons(result: DnsTrace) -> dict[str, str]:
    assert all(instance.answered != bool(instance.reason) for instance in result.instances)
    return {instance.id: instance.reason for instance in result.instances}


def test_trace_explains_each_instance(catalog: HandmadeCatalog) -> None:
    result = trace(DnsClient(catalog), "v1.web.service.coord")
    by_id = reasons(result)
    twins = {by_id.pop("a"), by_id.pop("b")}
    assert twins < {"", "has the same address as a on h1", "has the same address as b on h1"}
    assert "" in twins
    assert by_id == {
        "c": "critical: c0",
        "d": "has no tag v1",
        "e": "fd00::5 does not match the query type",
        "f": "has the host name db.example.com: an answer has addresses, or one host name",
    }
    assert (result.service, result.rcode, result.size, result.most, result.age_ms) == ("web", "NOERROR", 54, 512, 250)


def test_trace_explains_records_that_do_not_fit() -> None:
    by_id = reasons(trace(DnsClient(large(5)), "big.service.coord"))
    assert sorted(by_id.values()) == ["", "", "", *["3 of 5 records fit into 512 bytes; they are chosen at random"] * 2]
    limited = reasons(trace(DnsClient(large(3), DnsSettings(a_record_limit=2)), "big.service.coord"))
    assert sorted(limited.values()) == ["", "", "an answer has at most 2 records; they are chosen at random"]


def test_trace_follows_a_truncated_answer_to_tcp() -> None:
    assert list(reasons(trace(DnsClient(large(60)), "big.service.coord", "SRV")).values()) == [""] * 60


@pytest.mark.parametrize("qtype", ["ANY", "SRV"])
@pytest.mark.parametrize("node_address", ["10.0.0.1", "h1.example.com", "127.0.0.1", "localhost"])
@pytest.mark.parametrize("address", ["127.0.1.1", "::1", "::ffff:127.0.0.1", "localhost", "10.0.0.2", ""])
def test_trace_points_out_a_loopback_address(address: str, node_address: str, qtype: str) -> None:
    catalog = HandmadeCatalog()
    catalog.add(node("h1", node_address), ServiceDefinition("web", "web", address=address), "passing")
    (instance,) = trace(DnsClient(catalog), qtype=qtype).instances
    is_suspect = address not in ("10.0.0.2", "") and node_address in ("10.0.0.1", "h1.example.com")
    assert ("loopback" in instance.reason) == is_suspect
    assert instance.answered or "has no A record" in instance.reason


def test_loopback_address_is_served_as_registered() -> None:
    catalog = HandmadeCatalog()
    catalog.add(node("h1", "10.0.0.1"), ServiceDefinition("web", "web", address="127.0.1.1"), "passing")
    assert DnsClient(catalog).query("web.service.coord", far=True).answer[0][0].address == "127.0.1.1"


@pytest.mark.parametrize("wan", [False, True])
@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::", "0:0:0:0:0:0:0:0", "::ffff:0.0.0.0"])
def test_wildcard_address_in_the_catalog_counts_as_unset(wildcard: str, wan: bool) -> None:
    tags, catalog = ("lan", "lan_ipv4", "lan_ipv6", "wan", "wan_ipv4", "wan_ipv6"), HandmadeCatalog()
    service = ServiceDefinition("web", "web", (), wildcard, tagged_addresses=dict.fromkeys(tags, (wildcard, 80)))
    catalog.add(node("h1", "10.0.0.1", tagged=dict.fromkeys(tags, wildcard)), service, "passing")
    client = DnsClient(catalog, DnsSettings(wan_addresses=wan))
    for name in ("web.service.coord", "h1.node.coord"):
        answers = [rrset for qtype in ("A", "AAAA") for rrset in client.query(name, qtype).answer]
        assert [record.address for rrset in answers for record in rrset] == ["10.0.0.1"]


def test_trace_waits_for_a_missing_view(catalog: HandmadeCatalog) -> None:
    catalog.unknown.add(ServiceHealth("web"))
    assert len(trace(DnsClient(catalog)).instances) == 6


def test_trace_explains_a_prepared_query(catalog: HandmadeCatalog) -> None:
    catalog.prepared["q"] = PreparedQuery("web", tags=("v1",), ignore_checks=("c0",))
    result = trace(DnsClient(catalog), "q.query.coord", "SRV")
    assert result.service == "web"
    by_id = reasons(result)
    assert by_id.pop("d") == "has other tags than the query wants"
    assert sum(not reason for reason in by_id.values()) == 4
    assert sum("has the same port as" in reason for reason in by_id.values()) == 1


def test_trace_of_a_node_name_has_no_instances(catalog: HandmadeCatalog) -> None:
    result = trace(DnsClient(catalog), "unknown.node.coord")
    assert (result.service, result.rcode, result.age_ms, result.instances) == ("", "NXDOMAIN", -1, ())
    with pytest.raises(InvalidError, match="not a valid DNS query"):
        asyncio.run(DnsClient(catalog).resolver.trace(b"no question"))


# --- docs/reference/dns.md ---


PAGE = (Path(__file__).parents[4] / "docs" / "reference" / "dns.md").read_text(encoding="utf-8")


def chapter(title: str) -> str:
    return PAGE.split(f"## {title}\n")[1].split("\n## ")[0]


def settings_in(text: str) -> list[str]:
    return re.findall(r"`(\w+ = .*?)`", text)


def test_documented_settings_restore_consuls_behaviour() -> None:
    rows = [row.split("|") for row in chapter("Where it differs from Consul").splitlines() if row.startswith("|")]
    switches = settings_in("".join(row[2] for row in rows))
    assert len(switches) == 5
    as_consul = build(DnsSettings, tomllib.loads("\n".join(switches)), "dns.md")
    catalog = HandmadeCatalog()
    for number in range(1, 201):
        host = node(f"h{number}", f"10.0.0.{number}", {"zone": "near" if number == 1 else "far"})
        catalog.add(host, ServiceDefinition(f"web{number}", "web", ("v1", "primary"), port=80), "passing")

    def seen(settings: DnsSettings) -> list[bool]:
        meta = {"zone": "near"}
        client = DnsClient(catalog, settings, here=Location("h1", meta.get(settings.zone_key, "")))
        several_tags = client.query("v1.primary.web.service.coord")
        firsts = {client.query("web.service.coord", tcp=True).answer[0][0].address for _ in range(5)}
        return [
            client.query("service.coord").rcode() == dns.rcode.NXDOMAIN,
            several_tags.rcode() == dns.rcode.NXDOMAIN,
            firsts != {"10.0.0.1"},
            len(client.query("web.service.coord", size=4096, far=True).answer[0]) == 200,
            Recursors(settings).allows("192.0.2.1"),
        ]

    assert seen(DnsSettings()) == [False] * 5
    assert seen(as_consul) == [True] * 5


# --- filters of prepared queries ---


def register(state: StateHarness, number: int, status: CheckStatus) -> None:
    service = ServiceDefinition(f"web{number}", "web", ("all", f"T{number}"), meta={"k": str(number)})
    check = CheckDefinition(f"c{number}", "check", status, f"web{number}")
    state.done(
        Register(f"n{number}", f"10.0.0.{number}", meta={"rack": f"r{number}"}, services=(service,), checks=(check,))
    )


@pytest.fixture(scope="module")
def health() -> Health:
    """Return a passing, a warning and a critical instance."""
    state = StateHarness()
    statuses: tuple[CheckStatus, ...] = ("passing", "warning", "critical")
    for number, status in enumerate(statuses, start=1):
        register(state, number, status)
    result = state.value(instances_query(PreparedQueryInfo("id", PreparedQuery("web"), 1, 1)))
    state.close()
    assert isinstance(result, Health)
    return result


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (PreparedQuery("web"), "12"),
        (PreparedQuery("web", only_passing=True), "1"),
        (PreparedQuery("web", ignore_checks=("c3",)), "123"),
        (PreparedQuery("web", ignore_checks=("c2",), only_passing=True), "12"),
        (PreparedQuery("web", tags=("ALL", "t2")), "2"),
        (PreparedQuery("web", tags=("all", "!t1")), "2"),
        (PreparedQuery("web", node_meta={"rack": "r1"}), "1"),
        (PreparedQuery("web", service_meta={"k": "2"}), "2"),
        (PreparedQuery("web", service_meta={"k": "2", "x": ""}), ""),
    ],
)
def test_prepared_query_filters_instances(health: Health, query: PreparedQuery, expected: str) -> None:
    assert "".join(entry.node.node[-1] for entry in select_instances(query, health)) == expected


@pytest.mark.parametrize(
    ("ttl", "seconds"), [("", None), ("10s", 10), ("1m30s", 90), ("500ms", 0), ("x", None), ("2000000h", 2**31 - 1)]
)
def test_prepared_query_ttl_is_parsed(ttl: str, seconds: int | None) -> None:
    assert ttl_seconds(PreparedQuery("web", ttl=ttl)) == seconds
