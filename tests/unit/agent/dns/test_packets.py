"""Size limits, truncation and EDNS of DNS responses."""

import time

import dns.edns
import dns.flags
import dns.message
import dns.rcode
import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery
from coordd_agent.dns.packets import Transport
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, large, node
from tests.unit.agent.dns.client import DnsClient, strings


def count(client: DnsClient, qtype: str = "A", **how: object) -> int:
    answer = client.query("big.service.consul", qtype, **how).answer
    return sum(len(rrset) for rrset in answer)


@pytest.mark.parametrize(("size", "records"), [(0, 3), (1, 3), (512, 3), (513, 29), (4096, 30)])
def test_udp_payload_size_limits_the_records(size: int, records: int) -> None:
    assert count(DnsClient(large(30)), size=size) == records


def test_udp_answer_limit_is_a_setting() -> None:
    assert count(DnsClient(large(30), DnsSettings(udp_answer_limit=8))) == 8


@pytest.mark.parametrize("qtype", ["A", "ANY"])
def test_address_answer_without_edns_has_three_records_and_no_tc(qtype: str) -> None:
    reply = DnsClient(large(8)).query("big.service.coord", qtype)
    assert (len(reply.answer[0]), reply.flags & dns.flags.TC) == (3, 0)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [DnsSettings(), DnsSettings(udp_answer_limit=1, a_record_limit=1)], ids=["", "1"])
@pytest.mark.parametrize("name", ["_big._tcp.service.coord", "big.query.consul"])
@pytest.mark.parametrize("meta", [{}, {"k": ""}])
@pytest.mark.parametrize(("size", "far"), [(0, False), (512, False), (1232, False), (4096, True), (4096, False)])
def test_srv_answer_is_complete_or_full_and_truncated(
    settings: DnsSettings, name: str, meta: dict[str, str], size: int, far: bool
) -> None:
    max_bytes = min(max(512, size), 1232 if far else 65_535)
    query = dns.message.make_query(name, "SRV", use_edns=0 if size else -1, payload=size).to_wire()
    for instances in (*range(3, 10), *range(16, 22), 33, 60, 90):
        catalog = large(instances, meta=meta)
        catalog.prepared["big"] = PreparedQuery("big")
        client = DnsClient(catalog, settings)
        for _ in range(3):  # built, built for the packet cache, and cached
            wire = client.resolver.reply(query, Transport.UDP if far else Transport.LOOPBACK, "127.0.0.1")
            reply = dns.message.from_wire(wire)
            records, glue = reply.answer[0], [rrset.name for rrset in reply.additional if rrset.rdtype == 1]
            assert {record.target for record in records} == set(glue)
            assert bool(reply.flags & dns.flags.TC) == (len(records) < instances)
            assert len(wire) <= max_bytes
            if len(records) < instances:
                srv_and_glue_bytes = 18 + len(records[0].target.to_wire()) + 16
                assert len(wire) + srv_and_glue_bytes > max_bytes
        assert len(client.query(name, "SRV", tcp=True).answer[0]) == instances


@pytest.mark.slow
def test_srv_answer_beyond_the_record_limit_is_truncated() -> None:
    client = DnsClient(large(1030))
    for _ in range(3):
        assert client.query("big.service.coord", "SRV", size=65_535).flags & dns.flags.TC


def test_address_record_limit_applies_to_all_but_srv() -> None:
    client = DnsClient(large(30), DnsSettings(a_record_limit=5))
    assert [count(client, tcp=True), count(client, size=4096), count(client, "SRV", tcp=True)] == [5, 5, 30]


def test_cname_chain_always_ends_with_an_address() -> None:
    catalog = large(30)
    for name, other in (("one", "two"), ("two", "three"), ("three", "big")):
        catalog.add(node(name, f"{other}.service.coord"), ServiceDefinition(name, name), "passing")
    records = strings(DnsClient(catalog).query("one.service.coord").answer)
    assert [line.split()[3] for line in records] == ["A", "CNAME", "CNAME", "CNAME"]


def test_partial_answer_is_measured_with_compression() -> None:
    reply = DnsClient(large(30, "fd00", {"some": "metadata"})).query("big.service.coord", "SRV")
    assert len(reply.answer[0]) == 5
    targets = {record.target for record in reply.answer[0]}
    assert {rrset.name for rrset in reply.additional if rrset.rdtype == 28} == targets


def test_without_compression_names_are_written_in_full() -> None:
    wire = dns.message.make_query("big.service.coord", "SRV").to_wire()
    sizes = {}
    for compression in (True, False):
        reply = DnsClient(large(3), DnsSettings(compression=compression)).wire(wire)
        assert len(dns.message.from_wire(reply).answer[0]) == 3
        sizes[compression] = len(reply)
        assert reply.count(b"\5coord") == (4 if compression else 10)
    assert sizes[False] > sizes[True] + 100


def test_untruncated_answer_may_fill_512_compressed_bytes() -> None:
    reply = DnsClient(large(3, meta={"key": "v" * 30})).query("big.service.coord", "SRV")
    assert len(reply.answer[0]) == 3
    assert sum(len(rrset) for rrset in reply.additional) == 6


@pytest.mark.slow
@pytest.mark.parametrize("qtype", ["A", "SRV", "ANY"])
def test_response_never_exceeds_the_requested_size(qtype: str) -> None:
    client = DnsClient(large(100, meta={"key": "v" * 60}))
    for size in range(512, 3000, 37):
        query = dns.message.make_query("big.service.coord", qtype, use_edns=0, payload=size)
        assert len(client.wire(query.to_wire())) <= size


@pytest.mark.parametrize(("size", "kept", "txt_kept"), [(0, 8, 0), (512, 7, 0), (700, 10, 0), (4096, 10, 20)])
def test_partial_answer_has_only_address_records_as_additional(size: int, kept: int, txt_kept: int) -> None:
    reply = DnsClient(large(10, meta={"a": "b", "c": "d"})).query("big.service.coord", "SRV", size=size)
    kinds = [rrset.rdtype for rrset in reply.additional for _ in rrset]
    assert len(reply.answer[0]) == kinds.count(1) == kept
    assert kinds.count(16) == txt_kept


def test_last_answer_is_kept_at_the_cost_of_additional_records() -> None:
    client = DnsClient(large(1, meta={f"k{number}": "v" * 200 for number in range(5)}))
    reply = client.query("big.service.coord", "SRV")
    assert len(reply.answer[0]) == 1
    assert [rrset.rdtype for rrset in reply.additional] == [1]


@pytest.mark.slow
def test_tcp_response_holds_thousands_of_records() -> None:
    client = DnsClient(large(5000))
    assert 4_000 <= len(client.query("big.service.coord", tcp=True).answer[0]) <= 4096
    assert len(client.query("big.service.coord", "SRV", tcp=True).answer[0]) > 500


def test_tc_flag_of_an_address_answer_needs_enable_truncate() -> None:
    assert not DnsClient(large(30)).query("big.service.coord").flags & dns.flags.TC
    client = DnsClient(large(30), DnsSettings(enable_truncate=True))
    assert client.query("big.service.coord").flags & dns.flags.TC
    assert not client.query("big.service.coord", size=4096).flags & dns.flags.TC
    assert not client.query("big.service.coord", tcp=True).flags & dns.flags.TC


def test_edns_is_echoed() -> None:
    client = DnsClient(large(1))
    assert client.query("big.service.coord").edns == -1
    for size in (100, 1232):
        reply = client.query("big.service.coord", size=size)
        assert (reply.edns, reply.payload, list(reply.options)) == (0, size, [])


@pytest.mark.parametrize(
    ("name", "scope"), [("big.service", 0), ("none.service", 0), ("big.query", 24), ("none.query", 0)]
)
def test_client_subnet_is_echoed_with_its_scope(name: str, scope: int) -> None:
    """A prepared query may depend on the client's address, so its response is valid only for that subnet."""
    catalog = large(1)
    catalog.prepared["big"] = PreparedQuery("big")
    subnet = dns.edns.ECSOption("10.1.2.0", 24)
    echoed = DnsClient(catalog).query(f"{name}.coord", size=1232, options=(subnet,)).options[0]
    assert (echoed.address, echoed.srclen, echoed.scopelen) == ("10.1.2.0", 24, scope)


def test_udp_responses_to_other_hosts_avoid_fragmentation() -> None:
    def size(client: DnsClient, *, far: bool) -> int:
        return len(client.query("big.service.coord", "SRV", size=4096, far=far).answer[0])

    client = DnsClient(large(40))
    assert size(client, far=False) == 40
    assert 15 < size(client, far=True) < 25
    assert size(DnsClient(large(40), DnsSettings(udp_max_bytes=65_467)), far=True) == 40


@pytest.mark.parametrize("size", [0, 512, 1232])
def test_oversized_txt_response_sets_tc(size: int) -> None:
    catalog = HandmadeCatalog()
    catalog.add_node(node("h1", "10.0.0.1", {"long": "w" * 520, "longer": "w" * 1240}))
    client = DnsClient(catalog)
    query = dns.message.make_query("h1.node.coord", "TXT", use_edns=0 if size else -1, payload=size)
    wire = client.wire(query.to_wire())
    assert len(wire) <= max(512, size)
    assert dns.message.from_wire(wire).flags & dns.flags.TC
    assert len(client.query("h1.node.coord", "TXT", tcp=True).answer[0]) == 2


def test_response_time_grows_about_linearly_with_size() -> None:
    """Machines differ, so the time is compared with that of a smaller response. The usual ratio is about 8."""

    def quickest(instances: int) -> float:
        """Return the lowest CPU time of three runs, in seconds."""
        took = []
        for _ in range(3):
            client = DnsClient(large(instances, "fd00", {"some": "metadata"}))
            began = time.thread_time()
            reply = client.resolver.reply(packet, Transport.TCP, "127.0.0.1")
            took.append(time.thread_time() - began)
            assert int.from_bytes(reply[6:8], "big") > instances / 3
        return min(took)

    packet = dns.message.make_query("big.service.coord", "SRV").to_wire()
    assert quickest(1200) < 40 * quickest(300), "1,200 instances held up the agent"


def test_node_meta_is_encoded_as_rfc_1464_txt() -> None:
    catalog = HandmadeCatalog()
    meta = {"rfc1035-00": "v=spf1 -all", "a=b`c": "x`y=z", " k ": "1", "long": "w" * 600}
    catalog.add_node(node("h1", "10.0.0.1", meta))
    lines = [
        line.partition(" TXT ")[2]
        for line in strings(DnsClient(catalog).query("h1.node.coord", "TXT", tcp=True).answer)
    ]
    assert '"v=spf1 -all"' in lines
    assert '"a`=b``c=x``y=z"' in lines
    assert '"` k` =1"' in lines
    assert sorted(map(len, max(lines, key=len).split()))[-1] == 257
