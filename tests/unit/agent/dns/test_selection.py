"""Which instances are answered, and in which order: tags, zones, and the floor under what failing checks remove."""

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
from coordd_agent.cluster.prepared_queries import instances_query, ttl_seconds
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.recursors import Recursors
from coordd_agent.dns.selection import select
from coordd_agent.dns.views import Views
from coordd_agent.settings import DnsSettings
from tests.unit.agent.dns.asking import Asker, strings
from tests.unit.agent.dns.catalog import HandmadeCatalog, large, node
from tests.unit.state.harness import StateHarness


def web(*instances: tuple[str, CheckStatus], zones: str = "") -> HandmadeCatalog:
    """An instance for each (tags, status), on nodes 10.0.0.1 and on, in the zones named by one letter each."""
    catalog = HandmadeCatalog()
    for number, (tags, status) in enumerate(instances, 1):
        meta = {"zone": zones[number - 1]} if zones else {}
        service = ServiceDefinition(f"web{number}", "web", tags=tuple(tags.split()), port=80)
        catalog.add(node(f"h{number}", f"10.0.0.{number}", meta), service, status)
    return catalog


def hosts(asker: Asker, name: str = "web.service.coord") -> str:
    """The last digits of the addresses that are answered, in order of number."""
    return "".join(line[-1] for line in strings(asker.ask(name).answer))


def test_several_tags() -> None:
    catalog = web(("v1 primary", "passing"), ("v1", "passing"), ("v2 primary", "passing"), ("a.b", "passing"))
    asker = Asker(catalog)
    assert hosts(asker, "v1.primary.web.service.coord") == hosts(asker, "primary.v1.web.service.coord") == "1"
    assert hosts(asker, "a.b.web.service.coord") == "4"  # one tag with a dot goes before two tags
    assert not hosts(asker, "v1.v2.web.service.coord")
    assert not hosts(Asker(catalog, DnsSettings(several_tags=False)), "v1.primary.web.service.coord")


def test_the_own_zone_comes_first() -> None:
    catalog = web(*[("", "passing")] * 6, zones="ababab")
    asker = Asker(catalog, here=Location(zone="b"))
    for _ in range(20):
        assert hosts(asker) == "246"  # three of six fit
    ordered = Asker(catalog, here=Location(zone="b")).ask("web.service.coord", tcp=True)
    assert {record.address[-1] for record in list(ordered.answer[0])[:3]} == set("246")
    seen = {hosts(Asker(catalog, seed=seed)) for seed in range(20)}
    assert len(seen) > 5  # without a zone any three


def test_the_own_zone_comes_first_and_then_the_own_region() -> None:
    catalog = HandmadeCatalog()
    places = [("us", "2"), ("eu", "1"), ("", ""), ("eu", "2"), ("eu", "1"), ("eu", "2")]
    for number, (region, zone) in enumerate(places, 1):
        place = {name: value for name, value in (("region", region), ("zone", zone)) if value}
        service = ServiceDefinition(f"web{number}", "web", port=80)
        catalog.add(node(f"h{number}", f"10.0.0.{number}"), service, "passing", **place)
    for seed in range(10):
        asked = Asker(catalog, here=Location(zone="2", region="eu"), seed=seed).ask("web.service.coord", tcp=True)
        order = [record.address[-1] for record in list(asked.answer[0])]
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
def test_the_nearest_come_first(near: str, subnet: str, order: str) -> None:
    catalog = web(*[("", "passing")] * 4)
    catalog.prepared["q"] = PreparedQuery("web", near=near)
    # On a line, 1 at 0, 2 at 1.4, 3 at 3; the place of 4 is not known.
    catalog.places = {f"h{number}": Coordinate((at, *[0.0] * 7)) for number, at in ((1, 0.0), (2, 1.4), (3, 3.0))}
    options = [dns.edns.ECSOption.from_text(subnet)] if subnet else []
    reply = Asker(catalog, here=Location("h2")).ask("q.query.coord", size=1232, options=tuple(options))
    assert "".join(record.address[-1] for record in reply.answer[0]).startswith(order)


@pytest.mark.parametrize("transport", [Transport.UDP, Transport.TCP])
def test_another_host_is_near_itself(transport: Transport) -> None:
    catalog = web(*[("", "passing")] * 3)
    catalog.prepared["q"] = PreparedQuery("web", near="_ip")
    catalog.places = {f"h{number}": Coordinate((float(number), *[0.0] * 7)) for number in (1, 2, 3)}
    resolver = Asker(catalog, here=Location("h1")).resolver
    packet = dns.message.make_query("q.query.coord", "A").to_wire()

    def first(client: str) -> str:
        reply = resolver.reply(packet, transport, client)
        return str(dns.message.from_wire(reply).answer[0][0].address[-1])

    assert [first(client) for client in ("10.0.0.3", "::ffff:10.0.0.2", "127.0.0.1")] == ["3", "2", "1"]
    assert len({first("192.0.2.1") for _ in range(50)}) > 1, "the order is drawn for whoever is no node"


@pytest.mark.parametrize(
    ("statuses", "floor", "answered"),
    [("pppc", 50, "123"), ("ppcc", 50, "12"), ("pccc", 50, "1234"), ("cccc", 50, "1234"), ("cccc", 0, "")],
)
def test_a_floor_for_what_checks_remove(statuses: str, floor: int, answered: str) -> None:
    words: dict[str, CheckStatus] = {"p": "passing", "c": "critical"}
    catalog = web(*[("", words[letter]) for letter in statuses])
    assert hosts(Asker(catalog, DnsSettings(min_answered_percent=floor, udp_answer_limit=8))) == answered


def test_maintenance_is_not_overruled() -> None:
    catalog = web(("", "critical"), ("", "critical"))
    service = ServiceDefinition("web3", "web", port=80)
    catalog.add(node("h3", "10.0.0.3"), service, "critical", check_id="_service_maintenance:web3")
    assert hosts(Asker(catalog, DnsSettings(min_answered_percent=50))) == "12"


def test_each_verdict_has_its_reason() -> None:
    catalog = web(("v1", "passing"), ("v2", "passing"), ("v1", "critical"), ("v1", "warning"))
    known = Views(catalog, Asker(catalog).resolver._conversions).service("web")
    assert known is not None
    verdicts = select(known, "v1", DnsSettings(only_passing=True))
    assert [one.reason for one in verdicts] == [
        "",
        "has no tag v1",
        "critical: c0",
        "warning: c0 (only_passing is set)",
    ]


# --- why an instance is, or is not, in an answer ---


def trace(asker: Asker, name: str = "web.service.coord", qtype: str = "A") -> DnsTrace:
    return asyncio.run(asker.resolver.trace(dns.message.make_query(name, qtype).to_wire()))


@pytest.fixture
def catalog() -> HandmadeCatalog:
    made = HandmadeCatalog()
    instances: list[tuple[str, str, str, int, CheckStatus]] = [
        ("a", "", "v1", 1, "passing"),
        ("b", "10.0.0.1", "v1", 1, "passing"),
        ("c", "10.0.0.3", "v1", 2, "critical"),
        ("d", "10.0.0.4", "v2", 2, "passing"),
        ("e", "fd00::5", "v1", 2, "passing"),
        ("f", "db.example.com", "v1", 2, "passing"),
    ]
    for name, address, tag, port, status in instances:
        made.add(node("h1", "10.0.0.1"), ServiceDefinition(name, "web", (tag,), address, port), status)
    return made


def reasons(found: DnsTrace) -> dict[str, str]:
    assert all(one.answered != bool(one.reason) for one in found.instances)
    return {one.id: one.reason for one in found.instances}


def test_each_instance_has_its_reason(catalog: HandmadeCatalog) -> None:
    found = trace(Asker(catalog), "v1.web.service.coord")
    told = reasons(found)
    twins = {told.pop("a"), told.pop("b")}
    assert twins < {"", "has the same address as a on h1", "has the same address as b on h1"}
    assert "" in twins
    assert told == {
        "c": "critical: c0",
        "d": "has no tag v1",
        "e": "fd00::5 does not match the query type",
        "f": "has the host name db.example.com: an answer has addresses, or one host name",
    }
    assert (found.service, found.rcode, found.size, found.most, found.age_ms) == ("web", "NOERROR", 54, 512, 250)


def test_records_that_do_not_fit() -> None:
    told = reasons(trace(Asker(large(5)), "big.service.coord"))
    assert sorted(told.values()) == ["", "", "", *["3 of 5 records fit into 512 bytes; they are drawn each time"] * 2]
    limited = reasons(trace(Asker(large(3), DnsSettings(a_record_limit=2)), "big.service.coord"))
    assert sorted(limited.values()) == ["", "", "an answer has at most 2 records; they are drawn each time"]


def test_a_view_is_waited_for(catalog: HandmadeCatalog) -> None:
    catalog.unknown.add(ServiceHealth("web"))
    assert len(trace(Asker(catalog)).instances) == 6


def test_instances_of_a_prepared_query(catalog: HandmadeCatalog) -> None:
    catalog.prepared["q"] = PreparedQuery("web", tags=("v1",), ignore_checks=("c0",))
    found = trace(Asker(catalog), "q.query.coord", "SRV")
    assert found.service == "web"
    told = reasons(found)
    assert told.pop("d") == "has other tags than the query wants"
    assert sum(not reason for reason in told.values()) == 3
    assert sum("has the same port as" in reason for reason in told.values()) == 1
    assert sum("fit into 512 bytes" in reason for reason in told.values()) == 1


def test_other_names_have_no_instances(catalog: HandmadeCatalog) -> None:
    found = trace(Asker(catalog), "nobody.node.coord")
    assert (found.service, found.rcode, found.age_ms, found.instances) == ("", "NXDOMAIN", -1, ())
    with pytest.raises(InvalidError, match="not a valid DNS query"):
        asyncio.run(Asker(catalog).resolver.trace(b"no question"))


# --- what docs/dns.md says of settings: which ones bring Consul's behaviour ---


PAGE = (Path(__file__).parents[4] / "docs" / "dns.md").read_text(encoding="utf-8")


def chapter(title: str) -> str:
    return PAGE.split(f"## {title}\n")[1].split("\n## ")[0]


def settings_in(text: str) -> list[str]:
    return re.findall(r"`(\w+ = .*?)`", text)


def test_settings_that_bring_consuls_behaviour() -> None:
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
        asker = Asker(catalog, settings, here=Location("h1", meta.get(settings.zone_key, "")))
        several_tags = asker.ask("v1.primary.web.service.coord")
        firsts = {asker.ask("web.service.coord", tcp=True).answer[0][0].address for _ in range(5)}
        return [
            asker.ask("service.coord").rcode() == dns.rcode.NXDOMAIN,
            several_tags.rcode() == dns.rcode.NXDOMAIN,
            firsts != {"10.0.0.1"},
            len(asker.ask("web.service.coord", size=4096, far=True).answer[0]) == 200,
            Recursors(settings).allows("192.0.2.1"),
        ]

    assert seen(DnsSettings()) == [False] * 5
    assert seen(as_consul) == [True] * 5


# --- which instances a prepared query chooses ---


def register(world: StateHarness, number: int, status: CheckStatus) -> None:
    service = ServiceDefinition(f"web{number}", "web", ("all", f"T{number}"), meta={"k": str(number)})
    check = CheckDefinition(f"c{number}", "check", status, f"web{number}")
    world.done(
        Register(f"n{number}", f"10.0.0.{number}", meta={"rack": f"r{number}"}, services=(service,), checks=(check,))
    )


@pytest.fixture
def health() -> Health:
    """One instance passes, one is in a warning state, one is critical."""
    world = StateHarness()
    statuses: tuple[CheckStatus, ...] = ("passing", "warning", "critical")
    for number, status in enumerate(statuses, start=1):
        register(world, number, status)
    found = world.value(instances_query(PreparedQueryInfo("id", PreparedQuery("web"), 1, 1)))
    world.close()
    assert isinstance(found, Health)
    return found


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
def test_what_an_instance_must_be(health: Health, query: PreparedQuery, expected: str) -> None:
    assert "".join(entry.node.node[-1] for entry in select_instances(query, health)) == expected


@pytest.mark.parametrize(
    ("ttl", "seconds"), [("", None), ("10s", 10), ("1m30s", 90), ("500ms", 0), ("x", None), ("2000000h", 2**31 - 1)]
)
def test_how_long_a_dns_answer_holds(ttl: str, seconds: int | None) -> None:
    assert ttl_seconds(PreparedQuery("web", ttl=ttl)) == seconds
