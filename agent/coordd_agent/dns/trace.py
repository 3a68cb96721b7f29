"""Explains why an answer includes or omits each instance of a service."""

from collections.abc import Mapping, Sequence

from coordd.messages.client import DnsTrace, InstanceTrace
from coordd.messages.query import ServiceHealth
from coordd.messages.validation import is_loopback
from coordd_agent.dns import records as make
from coordd_agent.dns.names import Lookup, QueryLookup, ServiceLookup, parse
from coordd_agent.dns.packets import MAX_TCP_SRV_ANSWERS, DnsAnswer, Record, Transport, pack, udp_size
from coordd_agent.dns.question import Question
from coordd_agent.dns.records import AAAA, ANY, RCODES, SRV, A
from coordd_agent.dns.selection import select
from coordd_agent.dns.views import Instance, Views, node_address, service_address
from coordd_agent.settings import DnsSettings
from coordd_agent.views.prepared_queries import instances_query
from coordd_agent.views.remote import AnyQuery


class _Records:
    """An answer's records, indexed so that explaining an instance takes constant time."""

    def __init__(self, records: list[Record]) -> None:
        self.all = records
        self.has_addresses = any(record.rr.type in (A, AAAA) for record in records)
        self.positions: dict[tuple[str, str], int] = {}
        """The position of each instance's first record, by node name and id."""
        self.first_at: dict[str, Instance] = {}
        """The first instance with each address."""
        for position, record in enumerate(records):
            if (instance := record.instance) is not None:
                self.positions.setdefault((instance.node.name, instance.id), position)
                self.first_at.setdefault(instance.address or instance.node.address, instance)


def trace(
    question: Question, answer: DnsAnswer, views: Views, settings: DnsSettings, ages: Mapping[AnyQuery, float]
) -> DnsTrace:
    """Explain `answer`, which was built from `views` and has not been trimmed to fit a packet."""
    message = pack(question, answer, settings, Transport.LOOPBACK)
    maximum = udp_size(question, settings, Transport.LOOPBACK)
    if message[0] & 2:  # after TC, the client repeats its query over TCP
        message, maximum = pack(question, answer, settings, Transport.TCP), 0xFFFF
    limit = MAX_TCP_SRV_ANSWERS if question.qtype == SRV else settings.a_record_limit
    kept = int.from_bytes(message[4:6], "big")
    query, verdicts = _verdicts(
        parse(question.name, question.qtype, settings.domains, settings.datacenter, views.joined_name), views, settings
    )
    records = _Records(answer.records)
    instances = []
    for instance, reason in verdicts:
        omission = (
            reason
            or _unresolved(instance, question.qtype, records, views)
            or _not_in_packet(instance, records, kept, maximum, limit)
        )
        remark = _loopback_remark(instance, question.qtype, settings.wan_addresses or bool(views.datacenter))
        address, text = instance.address or instance.node.address, "; ".join(filter(None, (omission, remark)))
        instances.append(
            InstanceTrace(instance.id, instance.node.name, address, instance.port, instance.status, not omission, text)
        )
    age = ages.get(query) if query is not None else None
    return DnsTrace(
        service=query.service if query is not None else "",
        rcode=RCODES[answer.rcode],
        size=len(message) + 2,
        most=maximum,
        age_ms=-1 if age is None else int(age * 1000),
        instances=tuple(instances),
    )


def _verdicts(
    lookup: Lookup, views: Views, settings: DnsSettings
) -> tuple[ServiceHealth | None, Sequence[tuple[Instance, str]]]:
    """Return the query for the instances, or None, and the verdict on each instance."""
    if isinstance(lookup, ServiceLookup):
        instances = views.service(lookup.service, lookup.mesh) or ()
        is_partial = views.is_partial(lookup.service, lookup.mesh)
        verdicts = select(instances, lookup.tag, settings, is_partial=is_partial, port=lookup.port)
        return ServiceHealth(lookup.service, lookup.mesh), verdicts
    if not isinstance(lookup, QueryLookup) or not (prepared := views.prepared(lookup.query)):
        return None, ()
    origin = lookup.datacenter and views.joined_name(lookup.datacenter)
    return instances_query(prepared[0]), views.verdicts(prepared[0], origin or "") or ()


def _loopback_remark(instance: Instance, qtype: int, wan: bool) -> str:
    """Return a remark if the instance is served with a loopback address although its node has another, or else ""."""
    address = service_address(instance, qtype, wan) or node_address(instance.node, qtype, wan)
    if not is_loopback(address) or is_loopback(instance.node.address):
        return ""
    return f"{address} is a loopback address, so each client connects to its own host"


def _unresolved(instance: Instance, qtype: int, records: _Records, views: Views) -> str:
    """Return a reason if the answer has chosen the instance's host name, but has no address for it, or else ""."""
    if qtype not in (A, AAAA, ANY) or records.has_addresses:
        return ""
    address = instance.address or instance.node.address
    if records.all:
        is_chosen = records.all[0].instance == instance
    else:  # a name that also has an IP address gets no CNAME
        is_chosen = any(lookup.host == make.host_name(address) for lookup in views.used_hosts)
    if not is_chosen:
        return ""
    reason = f"the host name {address} has no {'AAAA' if qtype == AAAA else 'A'} record in DNS, or its lookup failed"
    return f"{reason}; the answer has only a CNAME" if records.all else reason


def _not_in_packet(instance: Instance, records: _Records, kept: int, maximum: int, limit: int) -> str:
    """Return why a usable instance is not among the first `kept` records, or "" if it is."""
    position = records.positions.get((instance.node.name, instance.id))
    if position is not None:
        return (
            ""
            if position < kept
            else f"{kept} of {len(records.all)} records fit into {maximum} bytes; they are chosen at random"
        )
    address = instance.address or instance.node.address
    if (twin := records.first_at.get(address)) is not None:
        return f"has the same {'port' if records.all[0].rr.type == SRV else 'address'} as {twin.id} on {twin.node.name}"
    if make.ip_of(address) is None:
        return f"has the host name {address}: an answer has addresses, or one host name"
    if limit and len(records.all) == limit:
        return f"an answer has at most {limit} records; they are chosen at random"
    return f"{address} does not match the query type"
