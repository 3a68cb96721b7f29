"""DNS lookups in other datacenters, and failover to them."""

import dns.message
import dns.rcode
import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import ListServices, ServiceHealth
from coordd_agent.dns.packets import Transport
from coordd_agent.views.remote import JoinedNames, RemoteQuery
from tests.support.dns_catalog import HandmadeCatalog, node, server
from tests.unit.agent.dns.client import DnsClient, strings


def service(name: str = "web", address: str = "") -> ServiceDefinition:
    wan = {"wan": (address, 81)} if address else {}
    return ServiceDefinition(name, name, tags=("blue",), port=80, tagged_addresses=wan)


@pytest.fixture
def catalog() -> HandmadeCatalog:
    """Return a catalog in which `web` is critical. In dc2 it passes, with the WAN address 192.0.2.2. dc3 is unreachable."""
    here, there = HandmadeCatalog(), HandmadeCatalog()
    here.add(node("h1", "10.0.0.1"), service(), "critical")
    there.add(node("far", "10.2.0.1"), service(address="192.0.2.2"), "passing")
    there.add(node("far", "10.2.0.1"), service("standby"), "passing")
    there.prepared["best"] = PreparedQuery("standby")
    here.joined = {"dc3": None, "dc2": there}
    return here


def test_remote_names_resolve(catalog: HandmadeCatalog) -> None:
    client = DnsClient(catalog)
    for name in ("web.service.dc2.coord", "blue.web.service.dc2.dc.coord", "_web._tcp.service.DC2.coord"):
        assert strings(client.query(name).answer)[0].endswith(" 0 IN A 192.0.2.2")
    assert strings(client.query("standby.service.dc2.coord").answer) == ["standby.service.dc2.coord. 0 IN A 10.2.0.1"]
    assert strings(client.query("far.node.dc2.coord").answer) == ["far.node.dc2.coord. 0 IN A 10.2.0.1"]
    assert strings(client.query("best.query.dc2.coord").answer) == ["best.query.dc2.coord. 0 IN A 10.2.0.1"]
    (srv,) = strings(client.query("web.service.dc2.coord", "SRV").answer)
    assert srv.endswith("SRV 1 1 81 c0000202.addr.dc2.coord.")
    assert strings(client.query("standby.service.dc2.coord", "SRV").answer)[0].endswith("far.node.dc2.coord.")


def test_remote_prepared_query_fails_over_from_its_datacenter(catalog: HandmadeCatalog) -> None:
    there, third = catalog.joined["dc2"], HandmadeCatalog()
    catalog.joined["dc4"] = third
    for name in ("db", "cache"):
        there.add(node("far", "10.2.0.1"), service(name), "critical")
    catalog.add(node("h1", "10.0.0.1"), service("db"), "passing")
    third.add(node("third", "10.4.0.1"), service("cache"), "passing")
    there.prepared["own"] = PreparedQuery("db", nearest_datacenters=1)
    there.prepared["third"] = PreparedQuery("cache", datacenters=("dc2", "dc1", "dc4"))
    there.prepared["none"] = PreparedQuery("db", datacenters=("dc4",))
    client = DnsClient(catalog)
    assert strings(client.query("own.query.dc2.coord").answer) == ["own.query.dc2.coord. 0 IN A 10.0.0.1"]
    assert strings(client.query("third.query.dc2.coord").answer) == ["third.query.dc2.coord. 0 IN A 10.4.0.1"]
    assert client.query("none.query.dc2.coord").rcode() == dns.rcode.NXDOMAIN


def test_default_wan_ipv4_address_does_not_hide_the_wan_address(catalog: HandmadeCatalog) -> None:
    there = catalog.joined["dc2"]
    tagged = {"wan_ipv4": ("10.2.0.9", 80), "wan": ("192.0.2.9", 81)}
    there.add(node("far", "10.2.0.1"), ServiceDefinition("db", "db", (), "10.2.0.9", 80, {}, tagged), "passing")
    assert strings(DnsClient(catalog).query("db.service.dc2.coord").answer) == [
        "db.service.dc2.coord. 0 IN A 192.0.2.9"
    ]


def test_remote_servers_are_the_remote_consul_service(catalog: HandmadeCatalog) -> None:
    there = catalog.joined["dc2"]
    catalog.server_list = (server("alpha", "10.0.0.5"),)
    there.server_list = (server("beta", "10.2.0.5"), server("gamma", "10.2.0.6"))
    there.add_node(node("beta", "10.2.0.5", tagged={"wan": "192.0.2.5"}))
    client = DnsClient(catalog)
    assert strings(client.query("consul.service.dc2.coord").answer) == [
        "consul.service.dc2.coord. 0 IN A 10.2.0.6",
        "consul.service.dc2.coord. 0 IN A 192.0.2.5",
    ]
    assert "consul.service.dc2.coord. 0 IN SRV 1 1 8310 gamma.node.dc2.coord." in strings(
        client.query("consul.service.dc2.coord", "SRV").answer
    )
    assert strings(client.query("gamma.node.dc2.coord").answer) == ["gamma.node.dc2.coord. 0 IN A 10.2.0.6"]
    assert strings(client.query("consul.service.coord").answer) == ["consul.service.coord. 0 IN A 10.0.0.5"]
    assert client.query("consul.service.dc3.coord").rcode() == dns.rcode.SERVFAIL


def test_remote_servers_require_a_view_of_the_consul_service(catalog: HandmadeCatalog) -> None:
    catalog.joined["dc2"].server_list = (server("gamma", "10.2.0.6"),)
    catalog.unknown.add(RemoteQuery("dc2", ServiceHealth("consul")))
    for name in ("consul.service.dc2.coord", "gamma.node.dc2.coord"):
        packet = dns.message.make_query(name, "A").to_wire()
        reply = DnsClient(catalog).resolver.reply(packet, Transport.LOOPBACK, "127.0.0.1")
        assert reply.missing == {RemoteQuery("dc2", ServiceHealth("consul"))}


def test_missing_name_is_nxdomain_but_partitioned_datacenter_is_not(catalog: HandmadeCatalog) -> None:
    client = DnsClient(catalog)
    for name in ("web.service.dc9.coord", "db.service.dc2.coord", "h1.node.dc2.coord", "x.query.dc2.coord"):
        assert client.query(name).rcode() == dns.rcode.NXDOMAIN
    assert client.query("web.service.dc3.coord").rcode() == dns.rcode.SERVFAIL


def test_unknown_datacenter_needs_only_the_list_of_datacenters(catalog: HandmadeCatalog) -> None:
    catalog.unknown = {JoinedNames(), ListServices()}
    packet = dns.message.make_query("web.service.dc9.coord", "A").to_wire()
    reply = DnsClient(catalog).resolver.reply(packet, Transport.LOOPBACK, "127.0.0.1")
    assert reply.missing == {JoinedNames()}


@pytest.mark.parametrize(
    ("failover", "answer"),
    [
        (("dc2",), "192.0.2.2"),
        (("dc3", "dc9", "dc2"), "192.0.2.2"),
        (("standby@dc2",), "10.2.0.1"),
        (("blue.standby@DC2",), "10.2.0.1"),
        (("green.standby@dc2",), ""),
        (("dc3",), ""),
        ((), ""),
    ],
)
def test_service_fails_over_only_while_down(catalog: HandmadeCatalog, failover: tuple[str, ...], answer: str) -> None:
    catalog.remove("web")
    catalog.add(node("h1", "10.0.0.1"), service(), "critical", failover=failover)
    reply = DnsClient(catalog).query("web.service.coord")
    assert strings(reply.answer) == ([f"web.service.coord. 0 IN A {answer}"] if answer else [])
    catalog.add(node("h2", "10.0.0.2"), service(), "passing", failover=failover)
    assert strings(DnsClient(catalog).query("web.service.coord").answer) == ["web.service.coord. 0 IN A 10.0.0.2"]


@pytest.mark.parametrize(
    ("query", "answer"),
    [
        (PreparedQuery("web", datacenters=("dc3", "dc2")), "192.0.2.2"),
        (PreparedQuery("web", nearest_datacenters=1), ""),
        (PreparedQuery("web", nearest_datacenters=2), "192.0.2.2"),
        (PreparedQuery("web"), ""),
    ],
)
def test_prepared_query_fails_over(catalog: HandmadeCatalog, query: PreparedQuery, answer: str) -> None:
    catalog.prepared["best"] = query
    reply = DnsClient(catalog).query("best.query.coord")
    assert strings(reply.answer) == ([f"best.query.coord. 0 IN A {answer}"] if answer else [])


def test_cname_may_point_to_another_datacenter(catalog: HandmadeCatalog) -> None:
    catalog.add(node("h1", "10.0.0.1"), ServiceDefinition("db", "db", address="standby.service.dc2.coord"), "passing")
    assert strings(DnsClient(catalog).query("db.service.coord").answer) == [
        "db.service.coord. 0 IN CNAME standby.service.dc2.coord.",
        "standby.service.dc2.coord. 0 IN A 10.2.0.1",
    ]
