"""DNS responses for each kind of name: Consul's, apart from the differences in docs/reference/dns.md."""

import dns.flags
import dns.message
import dns.rcode
import dns.reversename
import dns.rrset
import msgspec
import pytest

from coordd.messages.command import CheckStatus, ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import ServiceHealth
from coordd_agent.dns.packets import Transport
from coordd_agent.settings import DnsSettings, ServiceTtl
from tests.support.dns_catalog import HandmadeCatalog, node, server
from tests.unit.agent.dns.client import DnsClient, strings

SOA = "coord. 0 IN SOA ns.coord. hostmaster.coord. "


@pytest.fixture
def catalog() -> HandmadeCatalog:
    result = HandmadeCatalog()
    h1 = node("h1", "10.0.0.1", {"rack": "r1"})
    h2 = node("h2", "10.0.0.2")
    h3 = node("h3", "fd00::3")
    result.add(h1, ServiceDefinition("web1", "web", tags=("Blue", "v1.2"), port=80), "passing")
    result.add(h2, ServiceDefinition("web2", "web", port=81, address="10.9.9.9", weight_warning=3), "warning")
    result.add(h2, ServiceDefinition("web3", "web", tags=("blue",), port=82), "passing", "critical")
    result.add(h3, ServiceDefinition("six", "six", port=6), "passing")
    result.add(h1, ServiceDefinition("down", "down", port=1), "critical")
    result.add(h1, ServiceDefinition("outside", "outside", port=5, address="db.example.com"), "passing")
    result.add(h1, ServiceDefinition("inside", "inside", port=5, address="h2.node.coord"), "passing")
    result.add(h1, ServiceDefinition("self", "self", port=5, address="self.service.coord"), "passing")
    both = {"lan_ipv4": ("10.1.1.1", 9), "lan_ipv6": ("fd00::9", 9)}
    result.add(h1, ServiceDefinition("dual", "dual", port=9, address="10.1.1.1", tagged_addresses=both), "passing")
    result.add_node(node("rack.h9", "10.0.0.9"))
    result.add_node(node("alias", "h1.node.coord"))
    result.server_list = tuple(server(f"s{number}", f"10.7.0.{number}") for number in range(1, 5))
    return result


@pytest.fixture
def client(catalog: HandmadeCatalog) -> DnsClient:
    return DnsClient(catalog)


def is_no_such_name(reply: dns.message.Message, domain: str = "coord") -> bool:
    soa = strings(reply.authority)
    return (
        reply.rcode() == dns.rcode.NXDOMAIN
        and not reply.answer
        and len(soa) == 1
        and soa[0].startswith(f"{domain}. 0 IN SOA ns.{domain}. hostmaster.{domain}. ")
        and soa[0].endswith(" 3600 600 86400 0")
    )


# --- services ---------------------------------------------------------------------------------------------------------


def test_service_lookup_omits_critical_instances(client: DnsClient) -> None:
    reply = client.query("web.service.coord")
    assert strings(reply.answer) == ["web.service.coord. 0 IN A 10.0.0.1", "web.service.coord. 0 IN A 10.9.9.9"]
    assert reply.flags & dns.flags.AA
    assert reply.flags & dns.flags.RD
    assert not reply.flags & dns.flags.RA
    assert not reply.authority
    assert not reply.additional


IPV6 = "fd00" + "0" * 27
RACK = 'h1.node.dc1.coord. TXT "rack=r1"'
ANSWERS: dict[tuple[str, str], tuple[list[str], list[str]]] = {
    ("WEB.Service.DC1.Coord", "A"): (["A 10.0.0.1", "A 10.9.9.9"], []),
    ("web.service.consul", "A"): (["A 10.0.0.1", "A 10.9.9.9"], []),
    ("web.service.dc1.dc.coord", "A"): (["A 10.0.0.1", "A 10.9.9.9"], []),
    # A tag is all labels before the service.
    ("blue.web.service.coord", "A"): (["A 10.0.0.1"], []),
    ("_web._blue.service.coord", "A"): (["A 10.0.0.1"], []),
    ("v1.2.web.service.coord", "A"): (["A 10.0.0.1"], []),
    # SRV records point to nodes or addresses.
    ("_web._tcp.service.coord", "SRV"): (
        ["SRV 1 1 80 h1.node.dc1.coord.", "SRV 1 3 81 0a090909.addr.dc1.coord."],
        ["0a090909.addr.dc1.coord. A 10.9.9.9", "h1.node.dc1.coord. A 10.0.0.1", RACK],
    ),
    # Tagged addresses choose the family.
    ("dual.service.coord", "A"): (["A 10.1.1.1"], []),
    ("dual.service.coord", "AAAA"): (["AAAA fd00::9"], []),
    ("dual.service.coord", "ANY"): (["AAAA fd00::9"], []),
    ("dual.service.coord", "SRV"): (
        [f"SRV 1 1 9 {IPV6}9.addr.dc1.coord."],
        [f"{IPV6}9.addr.dc1.coord. AAAA fd00::9", RACK],
    ),
    # Host names become aliases, which are the answer to every type.
    **{("outside.service.coord", qtype): (["CNAME db.example.com."], []) for qtype in ("A", "CNAME", "MX", "HTTPS")},
    ("inside.service.coord", "AAAA"): (["CNAME h2.node.coord."], []),
    ("self.service.coord", "A"): (["A 10.0.0.1"], []),
    ("SELF.service.coord", "A"): (["A 10.0.0.1"], []),
    ("self.service.dc1.coord", "AAAA"): (["CNAME self.service.coord."], []),
    ("self.service.dc1.coord", "A"): (["CNAME self.service.coord.", "self.service.coord. A 10.0.0.1"], []),
    ("outside.service.coord", "SRV"): (["SRV 1 1 5 db.example.com."], [RACK]),
    ("inside.service.coord", "SRV"): (["SRV 1 1 5 h2.node.coord."], ["h2.node.coord. A 10.0.0.2", RACK]),
    ("self.service.coord", "SRV"): (["SRV 1 1 5 h1.node.dc1.coord."], ["h1.node.dc1.coord. A 10.0.0.1", RACK]),
    # Nodes come with their metadata.
    ("H1.node.coord", "A"): (["A 10.0.0.1"], ['TXT "rack=r1"']),
    ("h1.node.coord", "TXT"): (['TXT "rack=r1"'], []),
    ("h1.node.coord", "ANY"): (["A 10.0.0.1", 'TXT "rack=r1"'], []),
    ("rack.h9.node.dc1.coord", "A"): (["A 10.0.0.9"], []),
    ("alias.node.coord", "A"): (
        ["CNAME h1.node.coord.", "h1.node.coord. A 10.0.0.1"],
        ['h1.node.coord. TXT "rack=r1"'],
    ),
    # Addresses belong to a node, a service or a server.
    ("1.0.0.10.in-addr.arpa", "PTR"): (["PTR h1.node.dc1.coord."], []),
    ("9.9.9.10.in-addr.arpa", "PTR"): (["PTR web.service.dc1.coord."], []),
    ("2.0.7.10.in-addr.arpa", "PTR"): (["PTR s2.node.dc1.coord."], []),
    (dns.reversename.from_address("fd00::3").to_text(), "PTR"): (["PTR h3.node.dc1.coord."], []),
}
"""Answer and additional records without TTL and class. The owner is left out if it is the name in the question."""


@pytest.mark.parametrize(("name", "qtype"), ANSWERS)
def test_answer_and_additional_records_match_consul(client: DnsClient, name: str, qtype: str) -> None:
    reply = client.query(name, qtype)

    def short(section: list[dns.rrset.RRset]) -> list[str]:
        lines = [line.replace(" 0 IN ", " ") for line in strings(section)]
        return sorted(line.removeprefix(f"{name.removesuffix('.')}. ") for line in lines)

    assert (short(reply.answer), short(reply.additional)) == tuple(map(sorted, ANSWERS[name, qtype]))


def test_records_use_the_domain_case_of_the_question() -> None:
    """Name compression then also works for resolvers that randomize case (DNS 0x20)."""
    catalog = HandmadeCatalog()
    catalog.add(node("H1", "10.0.0.1", {"k": "v"}), ServiceDefinition("w", "w", port=1), "passing")
    catalog.server_list = (server("S1", "10.7.0.1"),)
    client = DnsClient(catalog)
    srv = client.query("w.service.CoOrD", "SRV")
    assert strings(srv.answer) == ["w.service.CoOrD. 0 IN SRV 1 1 1 H1.node.dc1.CoOrD."]
    assert strings(srv.additional)[0] == "H1.node.dc1.CoOrD. 0 IN A 10.0.0.1"
    assert strings(client.query("CoOrD", "NS").answer) == ["CoOrD. 0 IN NS s1.node.dc1.coord."]
    assert strings(client.query("x.CoOrD").authority)[0].startswith(SOA)


def test_srv_targets_resolve(client: DnsClient) -> None:
    for rrset in client.query("web.service.coord", "SRV").answer:
        for record in rrset:
            assert client.query(record.target.to_text()).answer


@pytest.mark.parametrize("name", ["_web._tcp.coord", "_web._tcp.dc1.coord", "web.service.coord"])
def test_srv_may_leave_out_the_word_service(client: DnsClient, name: str) -> None:
    assert len(client.query(name, "SRV").answer[0]) == 2


@pytest.mark.parametrize(
    ("name", "qtype"),
    [
        ("_web._tcp.coord", "A"),
        ("_tcp.coord", "SRV"),
        ("_web._udp.service.coord", "SRV"),
        ("_web._tcp._x.service.coord", "SRV"),
        ("_web._tcp.connect.coord", "SRV"),
        ("green.web.service.coord", "A"),
        ("down.service.coord", "A"),
        ("nothing.service.coord", "A"),
        ("web.service.dc2.coord", "A"),
        ("web.service.dc1.peer.coord", "A"),
        ("web.service.a.b.dc1.coord", "A"),
        ("web.coord", "A"),
        ("unknown.node.coord", "A"),
        ("h1.node.dc2.coord", "A"),
        ("zzzzzzzz.addr.coord", "A"),
        ("web.virtual.coord", "A"),
        ("x.query.coord", "A"),
    ],
)
def test_unknown_names_get_nxdomain(client: DnsClient, name: str, qtype: str) -> None:
    assert is_no_such_name(client.query(name, qtype))


INNER_NAMES = [
    "coord",
    "dc1.coord",
    "service.coord",
    "service.dc1.coord",
    "node.coord",
    "addr.coord",
    "query.coord",
    "_tcp.service.coord",
    "2.web.service.coord",  # above v1.2.web
]


@pytest.mark.parametrize("name", INNER_NAMES)
def test_empty_non_terminals_get_nodata_except_under_consul(catalog: HandmadeCatalog, name: str) -> None:
    reply = DnsClient(catalog).query(name)
    assert (reply.rcode(), reply.answer, len(reply.authority)) == (dns.rcode.NOERROR, [], 1)
    under_consul = name.replace("coord", "consul")
    assert is_no_such_name(DnsClient(catalog).query(under_consul), "consul")
    assert DnsClient(catalog, DnsSettings(nxdomain_above_names=())).query(under_consul).rcode() == dns.rcode.NOERROR


def test_soa_matches_the_queried_domain(client: DnsClient) -> None:
    assert is_no_such_name(client.query("nothing.service.consul"), "consul")


@pytest.mark.parametrize("qtype", ["MX", "CNAME", "PTR", "HTTPS", "TXT"])
def test_unsupported_record_type_gets_nodata(client: DnsClient, qtype: str) -> None:
    reply = client.query("web.service.coord", qtype)
    assert reply.rcode() == dns.rcode.NOERROR
    assert not reply.answer
    assert strings(reply.authority)[0].startswith(SOA)


def test_missing_address_family_gets_nodata(client: DnsClient) -> None:
    reply = client.query("web.service.coord", "AAAA")
    assert (reply.rcode(), reply.answer) == (dns.rcode.NOERROR, [])
    assert strings(reply.authority)[0].startswith(SOA)
    assert strings(client.query("six.service.coord", "AAAA").answer) == ["six.service.coord. 0 IN AAAA fd00::3"]


def test_any_query_for_a_service_returns_addresses(client: DnsClient) -> None:
    assert len(client.query("web.service.coord", "ANY").answer[0]) == 2


def test_srv_target_for_a_tagged_node_address_is_an_addr_name() -> None:
    catalog = HandmadeCatalog()
    both = node("both", "10.0.0.1", tagged={"lan_ipv4": "10.0.0.1", "lan_ipv6": "fd00::1"})
    catalog.add(both, ServiceDefinition("a", "a", port=80), "passing")
    srv = DnsClient(catalog).query("a.service.coord", "SRV")
    target = f"{'fd00' + '0' * 27 + '1'}.addr.dc1.coord."
    assert strings(srv.answer) == [f"a.service.coord. 0 IN SRV 1 1 80 {target}"]
    assert strings(srv.additional) == [f"{target} 0 IN AAAA fd00::1"]


def test_tagged_ipv4_address_replaces_a_host_name() -> None:
    catalog = HandmadeCatalog()
    far = node("far", "far.example.com", tagged={"lan_ipv4": "10.0.0.7"})
    own = ServiceDefinition("b", "b", port=80, address="b.example.com", tagged_addresses={"lan_ipv4": ("10.0.0.8", 1)})
    catalog.add(far, ServiceDefinition("a", "a", port=80), "passing")
    catalog.add(far, own, "passing")
    client = DnsClient(catalog)
    assert strings(client.query("far.node.coord", "ANY").answer) == ["far.node.coord. 0 IN A 10.0.0.7"]
    assert strings(client.query("b.service.coord", "ANY").answer) == ["b.service.coord. 0 IN A 10.0.0.8"]
    for name, target in (("a", "0a000007"), ("b", "0a000008")):
        srv = client.query(f"{name}.service.coord", "SRV")
        assert strings(srv.answer) == [f"{name}.service.coord. 0 IN SRV 1 1 80 {target}.addr.dc1.coord."]


def test_invalid_host_address_has_no_records() -> None:
    """Older versions did not validate addresses."""
    catalog = HandmadeCatalog()
    for name, address in (("a", "http://10.0.0.2"), ("b", "10.0.0.3")):
        service = ServiceDefinition(name, "web", port=80, address=address)
        catalog.add(node(name, f"{name} is not a host"), service, "passing")
    client = DnsClient(catalog)
    assert strings(client.query("web.service.coord", "A").answer) == ["web.service.coord. 0 IN A 10.0.0.3"]
    assert len(client.query("web.service.coord", "SRV").answer) == 1
    assert not client.query("a.node.coord", "A").answer


def test_ipv4_mapped_address_gets_an_a_record() -> None:
    catalog = HandmadeCatalog()
    catalog.add(node("h1", "::ffff:10.0.0.1"), ServiceDefinition("a", "a", port=80), "passing")
    client = DnsClient(catalog)
    assert strings(client.query("a.service.coord").answer) == ["a.service.coord. 0 IN A 10.0.0.1"]
    assert client.query("1.0.0.10.in-addr.arpa", "PTR").answer


def test_wan_addresses_setting_selects_wan_addresses() -> None:
    catalog = HandmadeCatalog()
    h1 = node("h1", "10.0.0.1", tagged={"wan": "192.0.2.1", "wan_ipv6": "2001:db8::1"})
    own = {"wan": ("192.0.2.9", 8080), "lan_ipv4": ("10.0.0.9", 80)}
    catalog.add(h1, ServiceDefinition("a", "a", port=80), "passing")
    catalog.add(h1, ServiceDefinition("b", "b", port=80, address="10.0.0.9", tagged_addresses=own), "passing")
    inside, outside = DnsClient(catalog), DnsClient(catalog, DnsSettings(wan_addresses=True))

    def addresses(client: DnsClient) -> list[str]:
        questions = [
            ("h1.node", "A"),
            ("h1.node", "AAAA"),
            ("a.service", "A"),
            ("a.service", "AAAA"),
            ("b.service", "A"),
        ]
        return [
            line.split()[-1]
            for name, qtype in questions
            for line in strings(client.query(f"{name}.coord", qtype).answer)
        ]

    assert addresses(inside) == ["10.0.0.1", "10.0.0.1", "10.0.0.9"]
    assert addresses(outside) == ["192.0.2.1", "2001:db8::1", "192.0.2.1", "2001:db8::1", "192.0.2.9"]
    srv = outside.query("b.service.coord", "SRV")
    assert strings(srv.answer) == ["b.service.coord. 0 IN SRV 1 1 8080 c0000209.addr.dc1.coord."]


def test_srv_target_is_the_host_name_of_its_node(catalog: HandmadeCatalog) -> None:
    catalog.add(node("far", "far.example.com"), ServiceDefinition("far", "far", port=7), "passing")
    catalog.add(node("alias", "h1.node.coord"), ServiceDefinition("near", "near", port=8), "passing")
    client = DnsClient(catalog)
    far, near = (client.query(f"{name}.service.coord", "SRV") for name in ("far", "near"))
    assert strings(far.answer) == ["far.service.coord. 0 IN SRV 1 1 7 far.example.com."]
    assert not far.additional
    assert strings(near.answer) == ["near.service.coord. 0 IN SRV 1 1 8 h1.node.coord."]
    assert strings(near.additional) == ["h1.node.coord. 0 IN A 10.0.0.1"]
    # A node lookup includes the metadata of the CNAME's target. A service lookup does not.
    assert len(client.query("alias.node.coord", "ANY").answer) == 3
    assert len(client.query("near.service.coord", "ANY").answer) == 2


def test_cname_target_has_the_queried_address_family(catalog: HandmadeCatalog) -> None:
    both = {"lan_ipv4": "10.0.0.9", "lan_ipv6": "fd00::9"}
    catalog.add_node(node("both", "10.0.0.9", tagged=both))
    catalog.add_node(node("alias", "both.node.coord"))
    catalog.add_node(node("digits", f"{'fd00' + '0' * 27 + '1'}.addr.coord"))
    client = DnsClient(catalog)

    for name, qtype, address in (
        ("alias", "A", "both.node.coord. 0 IN A 10.0.0.9"),
        ("alias", "AAAA", "both.node.coord. 0 IN AAAA fd00::9"),
        ("digits", "AAAA", f"{'fd00' + '0' * 27 + '1'}.addr.coord. 0 IN AAAA fd00::1"),
    ):
        assert address in strings(client.query(f"{name}.node.coord", qtype).answer)


def test_srv_target_of_a_dual_stack_service_is_its_ipv6_address(catalog: HandmadeCatalog) -> None:
    """As in Consul, this holds even if the IPv6 address is the service's main address."""
    tagged = {"lan_ipv4": ("10.5.5.5", 2), "lan_ipv6": ("fd00::5", 1)}
    definition = ServiceDefinition("main6", "main6", port=1, address="fd00::5", tagged_addresses=tagged)
    catalog.add(node("h1", "10.0.0.1"), definition, "passing")
    reply = DnsClient(catalog).query("main6.service.coord", "SRV")
    assert strings(reply.additional) == [f"fd00{'0' * 27}5.addr.dc1.coord. 0 IN AAAA fd00::5"]


def test_cname_target_has_no_record_of_the_other_address_family(catalog: HandmadeCatalog) -> None:
    catalog.add_node(node("half", "half.example.com", tagged={"lan_ipv4": "10.0.0.9"}))
    catalog.add_node(node("alias", "half.node.coord"))
    answer = strings(DnsClient(catalog).query("alias.node.coord", "AAAA").answer)
    assert answer == ["alias.node.coord. 0 IN CNAME half.node.coord."]


def test_cname_to_a_service_shuffles_its_instances(catalog: HandmadeCatalog) -> None:
    catalog.add(node("h1", "10.0.0.1"), ServiceDefinition("www", "www", address="web.service.coord"), "passing")
    client = DnsClient(catalog)
    assert len({client.query("www.service.coord").answer[1][0].address for _ in range(100)}) == 2


def test_cname_to_a_prepared_query_is_followed(catalog: HandmadeCatalog) -> None:
    catalog.prepared = {"best.web": PreparedQuery("web", only_passing=True, ttl="7s")}
    catalog.add(node("far", "best.web.query.coord"), ServiceDefinition("far", "far", port=5), "passing")
    client = DnsClient(catalog)
    address = "best.web.query.coord. 0 IN A 10.0.0.1"
    for name in ("far.service.coord", "far.node.coord"):
        assert strings(client.query(name).answer) == [address, f"{name}. 0 IN CNAME best.web.query.coord."]
    assert strings(client.query("far.service.coord", "SRV").additional) == [address]


def test_self_referencing_service_gets_its_node_address(catalog: HandmadeCatalog) -> None:
    far = node("far", "far.example.com", tagged={"lan_ipv4": "10.0.0.9"})
    catalog.add(far, ServiceDefinition("own", "own", port=7, address="own.service.coord"), "passing")
    assert strings(DnsClient(catalog).query("own.service.coord").answer) == ["own.service.coord. 0 IN A 10.0.0.9"]


def test_cname_chain_has_at_most_16_names_of_the_catalog(catalog: HandmadeCatalog) -> None:
    for number in range(17):
        catalog.add_node(node(f"x{number}", f"x{number + 1}.node.coord"))
    assert len(DnsClient(catalog).query("x1.node.coord").answer) == 16
    assert DnsClient(catalog).query("x0.node.coord").rcode() == dns.rcode.SERVFAIL


def test_cname_loop_gets_servfail_unless_another_instance_leads_out(catalog: HandmadeCatalog) -> None:
    for name, other in (("x", "y"), ("y", "x")):
        catalog.add(node("h1", "10.0.0.1"), ServiceDefinition(name, name, address=f"{other}.service.coord"), "passing")
    assert DnsClient(catalog).query("x.service.coord").rcode() == dns.rcode.SERVFAIL
    catalog.add(node("h1", "10.0.0.1"), ServiceDefinition("y2", "y", address="h2.node.coord"), "passing")
    for seed in range(10):
        assert "h2.node.coord. 0 IN A 10.0.0.2" in strings(
            DnsClient(catalog, seed=seed).query("x.service.coord").answer
        )


def test_only_passing_omits_warning_instances(catalog: HandmadeCatalog) -> None:
    client = DnsClient(catalog, DnsSettings(only_passing=True))
    assert strings(client.query("web.service.coord").answer) == ["web.service.coord. 0 IN A 10.0.0.1"]


def test_service_ttl_uses_the_longest_matching_pattern(catalog: HandmadeCatalog) -> None:
    names = [("*", 1), ("we*", 2), ("w*", 3), ("web", 4), ("six*", 6)]
    settings = DnsSettings(node_ttl_s=9, service_ttl=tuple(ServiceTtl(name=name, ttl_s=ttl) for name, ttl in names))
    client = DnsClient(catalog, settings)
    assert client.query("web.service.coord").answer[0].ttl == 4
    assert client.query("six.service.coord", "AAAA").answer[0].ttl == 6
    srv = client.query("web.service.coord", "SRV")
    assert {rrset.ttl for rrset in (*srv.answer, *srv.additional)} == {4}
    assert client.query("dual.service.coord").answer[0].ttl == 1
    assert client.query("h1.node.coord").answer[0].ttl == 9
    assert settings.service_ttl_of("wet") == 2


def test_duplicate_addresses_and_ports_are_removed() -> None:
    catalog = HandmadeCatalog()
    for port in (1, 2, 2):
        catalog.add(node("h1", "10.0.0.1", {"k": "v"}), ServiceDefinition(f"w{port}", "w", port=port), "passing")
    client = DnsClient(catalog)
    assert len(client.query("w.service.coord").answer[0]) == 1
    assert len(client.query("w.service.coord", "SRV").answer[0]) == 2
    # The additional section is not deduplicated; dnspython folds equal records, so count them as they are sent.
    query = dns.message.make_query("w.service.coord", "SRV").to_wire()
    wire = client.wire(query)
    assert int.from_bytes(wire[10:12], "big") == 4


def test_record_limit_does_not_count_cnames() -> None:
    catalog = HandmadeCatalog()
    for number in range(1, 4):
        catalog.add(node(f"h{number}", f"10.0.0.{number}"), ServiceDefinition("w", "w", port=1), "passing")
    catalog.add(node("far", "w.service.coord"), ServiceDefinition("far", "far", port=1), "passing")
    client = DnsClient(catalog, DnsSettings(a_record_limit=2))
    assert len(client.query("w.service.coord", tcp=True).answer[0]) == 2
    assert len(client.query("w.service.coord", "SRV", tcp=True).answer[0]) == 3
    assert [len(rrset) for rrset in client.query("far.service.coord", tcp=True).answer] == [1, 2]


def test_names_that_are_invalid_in_dns_are_omitted() -> None:
    catalog = HandmadeCatalog()
    catalog.add(node("bad..node", "10.0.0.1"), ServiceDefinition("w", "w", port=1), "passing")
    reply = DnsClient(catalog).query("w.service.coord", "SRV")
    assert strings(reply.answer) == ["w.service.coord. 0 IN SRV 1 1 1 0a000001.addr.dc1.coord."]


def test_prepared_queries(catalog: HandmadeCatalog) -> None:
    catalog.prepared = {
        "best.web": PreparedQuery("web", only_passing=True, ttl="7s"),
        "any": PreparedQuery("web"),
        "sick": PreparedQuery("down"),
    }
    client = DnsClient(catalog, DnsSettings(service_ttl=(ServiceTtl(name="web", ttl_s=4),)))
    assert strings(client.query("best.WEB.query.coord").answer) == ["best.WEB.query.coord. 7 IN A 10.0.0.1"]
    assert len(client.query("_any._tcp.query.dc1.coord", "SRV").answer[0]) == 2
    assert len(client.query("_best.web._tcp.query.coord", "SRV").answer[0]) == 1
    assert is_no_such_name(client.query("_any._udp.query.coord", "SRV"))
    assert client.query("any.query.coord").answer[0].ttl == 4
    assert client.query("any.query.coord", "AAAA").rcode() == dns.rcode.NOERROR
    assert is_no_such_name(client.query("sick.query.coord"))
    assert is_no_such_name(client.query("none.query.coord"))


# --- nodes, addresses, reverse names, the zone ------------------------------------------------------------------------


def test_node_is_found_by_id_or_id_prefix(catalog: HandmadeCatalog) -> None:
    node_id = "deadbeef-0000-0000-0000-000000000001"
    catalog.add_node(msgspec.structs.replace(node("known", "10.0.0.7"), node_id=node_id))
    client = DnsClient(catalog)
    for name in (node_id, node_id[:8], node_id[:13]):
        assert strings(client.query(f"{name}.node.coord").answer) == [f"{name}.node.coord. 0 IN A 10.0.0.7"]
    assert client.query(f"{node_id[:7]}.node.coord").rcode() == dns.rcode.NXDOMAIN


def test_node_meta_txt_can_be_disabled(catalog: HandmadeCatalog) -> None:
    client = DnsClient(catalog, DnsSettings(node_meta_txt=False))
    assert not client.query("h1.node.coord").additional
    assert not [line for line in strings(client.query("web.service.coord", "SRV").additional) if " TXT " in line]
    assert len(client.query("h1.node.coord", "ANY").answer) == 2


@pytest.mark.parametrize(
    ("name", "qtype"), [("h1.node.coord", "AAAA"), ("unknown.node.coord", "MX"), ("h1.node.coord", "SRV")]
)
def test_node_nodata_response_has_the_soa(client: DnsClient, name: str, qtype: str) -> None:
    reply = client.query(name, qtype)
    assert (reply.rcode(), reply.answer, len(reply.authority)) == (dns.rcode.NOERROR, [], 1)


def test_addr_names_encode_addresses(client: DnsClient) -> None:
    assert strings(client.query("0A000001.ADDR.coord").answer) == ["0a000001.addr.coord. 0 IN A 10.0.0.1"]
    wrong = client.query("0a000001.addr.anything.coord", "AAAA")
    assert wrong.answer == []
    assert strings(wrong.additional) == ["0a000001.addr.anything.coord. 0 IN A 10.0.0.1"]
    six = "fd00" + "0" * 27 + "1"
    assert strings(client.query(f"{six}.addr.dc1.coord", "AAAA").answer) == [f"{six}.addr.dc1.coord. 0 IN AAAA fd00::1"]
    short = client.query("0a00.addr.coord")
    assert (short.rcode(), short.answer) == (dns.rcode.NOERROR, [])


@pytest.mark.parametrize("name", ["h1.node", "s1.node", "0a000001.addr", "0a00.addr", "web.service", "service"])
def test_every_empty_answer_has_the_soa_record(client: DnsClient, name: str) -> None:
    for qtype in ("A", "AAAA", "ANY", "TXT", "SRV", "MX", "NS"):
        reply = client.query(f"{name}.coord", qtype)
        assert reply.answer or strings(reply.authority)[0].startswith(SOA), qtype


def test_domain_may_be_below_arpa(catalog: HandmadeCatalog) -> None:
    client = DnsClient(catalog, DnsSettings(domain="coord.home.arpa", alt_domain="arpa"))
    assert strings(client.query("h1.node.coord.home.arpa").answer) == ["h1.node.coord.home.arpa. 0 IN A 10.0.0.1"]
    assert strings(client.query("1.0.0.10.in-addr.arpa", "PTR").answer)[0].endswith(" h1.node.dc1.coord.home.arpa.")


@pytest.mark.parametrize(("failed", "expected"), [("", "a"), ("a", "b"), ("b", "a"), ("ab", "a")])
def test_reverse_name_of_a_reused_address_is_the_live_node(failed: str, expected: str) -> None:
    catalog = HandmadeCatalog()
    catalog.failed_nodes = set(failed)
    for name in "ab":
        catalog.add_node(node(name, "10.0.0.1"))
    reply = DnsClient(catalog).query("1.0.0.10.in-addr.arpa", "PTR")
    assert strings(reply.answer) == [f"1.0.0.10.in-addr.arpa. 0 IN PTR {expected}.node.dc1.coord."]


def test_reverse_names_have_only_a_ptr_record(client: DnsClient) -> None:
    name = "1.0.0.10.in-addr.arpa"
    assert strings(client.query(name, "ANY").answer) == [f"{name}. 0 IN PTR h1.node.dc1.coord."]
    for qtype in ("A", "TXT", "SOA"):
        reply = client.query(name, qtype)
        assert (reply.rcode(), reply.answer, len(reply.authority)) == (dns.rcode.NOERROR, [], 1)


@pytest.mark.parametrize(
    "name", ["4.3.2.1.in-addr.arpa", "x.in-addr.arpa", "999.1.1.1.in-addr.arpa", "1.ip6.arpa", "arpa"]
)
def test_unknown_reverse_name_gets_nxdomain(client: DnsClient, name: str) -> None:
    assert is_no_such_name(client.query(name, "PTR"))


def test_zone_has_soa_and_ns_records(client: DnsClient) -> None:
    soa = client.query("whatever.service.coord", "SOA")
    assert strings(soa.answer)[0].startswith(SOA)
    assert len(soa.authority[0]) == 3
    ns = client.query("coord", "NS")
    targets = {record.target.to_text() for record in ns.answer[0]}
    assert len(targets) == 3
    assert targets == {rrset.name.to_text() for rrset in ns.additional}
    assert strings(client.query("s1.node.dc1.coord").answer) == ["s1.node.dc1.coord. 0 IN A 10.7.0.1"]


@pytest.mark.parametrize("name", ["service.coord", "web.service.coord", "dc1.coord", "service.consul"])
def test_no_ns_records_below_the_zone_apex(client: DnsClient, name: str) -> None:
    """BIND uses QNAME minimisation, and treats the zone's NS records at these names as an error."""
    ns = client.query(name, "NS")
    assert (ns.rcode(), ns.answer, len(ns.authority)) == (dns.rcode.NOERROR, [], 1)


def test_servers_are_the_consul_service_unless_it_is_registered(catalog: HandmadeCatalog) -> None:
    client = DnsClient(catalog)
    assert len(client.query("consul.service.coord", tcp=True).answer[0]) == 4
    srv = strings(client.query("consul.service.coord", "SRV").answer)
    assert {line.split()[6] for line in srv} == {"8310"}
    catalog.add_node(node("s1", "10.7.0.1", {"rack": "r7"}))
    assert 's1.node.dc1.coord. 0 IN TXT "rack=r7"' in strings(
        DnsClient(catalog).query("consul.service.coord", "SRV", tcp=True).additional
    )
    catalog.prepared = {"servers": PreparedQuery("Consul", node_meta={"rack": "r7"})}
    assert strings(DnsClient(catalog).query("servers.query.coord").answer) == ["servers.query.coord. 0 IN A 10.7.0.1"]
    catalog.prepared = {
        "voters": PreparedQuery("consul", service_meta={"non_voter": "false"}),
        "learners": PreparedQuery("consul", service_meta={"non_voter": "true"}),
    }
    assert len(DnsClient(catalog).query("voters.query.coord", tcp=True).answer[0]) == 4
    assert not DnsClient(catalog).query("learners.query.coord").answer
    catalog.add(node("h1", "10.0.0.1"), ServiceDefinition("consul", "consul", port=8300), "passing")
    assert strings(DnsClient(catalog).query("consul.service.coord").answer) == ["consul.service.coord. 0 IN A 10.0.0.1"]


def test_other_domains_are_refused(client: DnsClient) -> None:
    reply = client.query("example.com", size=1232)
    assert (reply.rcode(), reply.flags & dns.flags.AA, reply.edns) == (dns.rcode.REFUSED, 0, 0)
    assert reply.flags & dns.flags.RD


def test_zone_transfer_is_not_implemented(client: DnsClient) -> None:
    query = bytearray(dns.message.make_query("coord", "A").to_wire())
    query[-3] = 252
    wire = client.wire(bytes(query))
    assert wire[3] & 15 == dns.rcode.NOTIMP
    assert wire[2] & 4, "AA"


def test_alt_domain_may_be_below_the_domain(catalog: HandmadeCatalog) -> None:
    client = DnsClient(catalog, DnsSettings(domain="consul", alt_domain="test.consul"))
    assert client.query("web.service.test.consul").answer
    srv = client.query("web.service.test.consul", "SRV")
    assert any(line.endswith("h1.node.dc1.test.consul.") for line in strings(srv.answer))


# --- cache misses and errors ---


def test_cache_miss_reports_the_missing_view(catalog: HandmadeCatalog) -> None:
    catalog.unknown.add(ServiceHealth("web"))
    packet = dns.message.make_query("WEB.service.coord", "A").to_wire()
    waiting = DnsClient(catalog).resolver.reply(packet, Transport.UDP, "127.0.0.1")
    assert waiting.missing == {ServiceHealth("web")}


@pytest.mark.parametrize("name", ["coord", "a.b.coord", "x.query.a.b.coord", "web.service.a.b.coord", "example.com"])
def test_impossible_names_need_no_view(catalog: HandmadeCatalog, name: str) -> None:
    packet = dns.message.make_query(name, "A").to_wire()
    views_used: list[object] = []
    catalog.peek = lambda query: views_used.append(query)
    assert isinstance(DnsClient(catalog).resolver.reply(packet, Transport.UDP, "127.0.0.1"), bytes)
    assert not views_used


@pytest.mark.parametrize("tcp", [False, True])
def test_internal_error_gets_servfail_and_is_not_cached(
    catalog: HandmadeCatalog, tcp: bool, caplog: pytest.LogCaptureFixture
) -> None:
    client = DnsClient(catalog)
    peek = catalog.peek
    catalog.peek = lambda query: 1 / 0
    assert client.query("web.service.coord", tcp=tcp).rcode() == dns.rcode.SERVFAIL
    assert client.resolver.counters.failed == 1
    assert "question not answered" in caplog.text
    catalog.peek = peek
    assert client.query("web.service.coord", tcp=tcp).answer


@pytest.mark.parametrize("tcp", [False, True])
def test_unencodable_response_gets_servfail_and_is_not_cached(tcp: bool) -> None:
    catalog = HandmadeCatalog()
    catalog.add(node("h1", "10.0.0.1"), ServiceDefinition("w", "w", port=70_000), "passing")
    client = DnsClient(catalog)
    assert [client.query("w.service.coord", "SRV", tcp=tcp).rcode() for _ in range(2)] == [dns.rcode.SERVFAIL] * 2
    assert client.resolver.counters.failed == 2
    assert not len(client.resolver.packed[Transport.TCP if tcp else Transport.LOOPBACK])


@pytest.mark.parametrize(("status", "weight"), [("passing", 5), ("warning", 0)])
def test_srv_weight_depends_on_status(status: CheckStatus, weight: int) -> None:
    catalog = HandmadeCatalog()
    service = ServiceDefinition("w", "w", port=1, weight_passing=5, weight_warning=0)
    catalog.add(node("h1", "10.0.0.1"), service, "passing", status)
    assert strings(DnsClient(catalog).query("w.service.coord", "SRV").answer)[0].split()[5] == str(weight)
