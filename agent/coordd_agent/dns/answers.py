"""Builds the answer to a DNS question, matching Consul exactly, including its quirks.

An answer depends only on the fields of `Resolution`. A view that is not cached yet is recorded in
`views.missing`, and the answer is then SERVFAIL or incomplete. The caller can fetch the missing
views and retry.
"""

import random
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from coordd.messages.prepared_query import PreparedQueryInfo
from coordd_agent.catalog.locality import UNKNOWN, Location
from coordd_agent.catalog.node_ids import find_by_id, is_id, is_id_prefix
from coordd_agent.cluster.prepared_queries import failover_order, ttl_seconds
from coordd_agent.dns import records as make
from coordd_agent.dns.names import (
    AddressLookup,
    InnerName,
    Lookup,
    NodeLookup,
    Outside,
    QueryLookup,
    ReverseLookup,
    ServiceLookup,
    parse,
)
from coordd_agent.dns.packets import MAX_TCP_SRV_ANSWERS, DnsAnswer, Record
from coordd_agent.dns.question import Question
from coordd_agent.dns.records import (
    AAAA,
    ANY,
    AXFR,
    NOTIMP,
    NS,
    NXDOMAIN,
    REFUSED,
    SERVFAIL,
    SOA,
    SRV,
    TXT,
    A,
    Name,
    ResourceRecord,
)
from coordd_agent.dns.selection import has_longer_tag, in_order, nearest_first, select
from coordd_agent.dns.views import Instance, NodeView, Views, node_address, service_address, service_port
from coordd_agent.settings import DnsSettings

_MAX_CNAME_DEPTH = 3
"""Maximum length of a CNAME chain that is followed."""
_MAX_NAME_SERVERS = 3


class _Selection(NamedTuple):
    instances: list[Instance]
    ttl: int


@dataclass
class Resolution:
    """The state of resolving one question."""

    question: Question
    views: Views
    settings: DnsSettings
    rng: random.Random
    now: float
    here: Location = UNKNOWN
    client: str = ""
    """Address of the client, or "" for this host."""
    shuffled: bool = False

    def __post_init__(self) -> None:
        self.qtype, self.owner = self.question.qtype, self.question.owner
        self.lookup = self._parse(self.question.name, self.qtype)
        self.domain = self.settings.domains[0] if isinstance(self.lookup, Outside) else self.lookup.domain
        """The name's domain in lower case. `suffix` is its encoded form, in the client's case."""
        self.datacenter = self.settings.datacenter
        self.zone = make.domain_name(self.domain) or b"\0"
        self.suffix = self.zone if isinstance(self.lookup, ReverseLookup) else self.owner[-len(self.zone) :]

    def answer(self) -> DnsAnswer:
        answer = self._answer()
        answer.shuffled = self.shuffled and bool(answer.records)
        return answer

    def _answer(self) -> DnsAnswer:
        lookup = self.lookup
        if isinstance(lookup, Outside):
            return DnsAnswer(REFUSED, authoritative=False, forwardable=True)
        if isinstance(lookup, ServiceLookup | QueryLookup | NodeLookup) and lookup.datacenter:
            joined = self.views.datacenters()
            if joined is None:
                return DnsAnswer(SERVFAIL)
            if lookup.datacenter not in joined:
                return self._nxdomain()
            self._switch_datacenter(lookup.datacenter)
        if isinstance(lookup, ReverseLookup):
            return self._reverse(lookup)
        if self.qtype == AXFR:
            return DnsAnswer(NOTIMP)
        if self.qtype == SOA:
            records, glue = self._name_servers()
            return DnsAnswer(records=[Record(self._soa())], authority=records, additional=glue)
        if self.qtype == NS and len(self.owner) > len(self.zone):
            # Resolvers that use QNAME minimisation would treat the zone's NS records as an error
            # here.
            return DnsAnswer(authority=[self._soa()])
        if self.qtype == NS:
            records, glue = self._name_servers()
            return DnsAnswer(records=[Record(rr) for rr in records], additional=glue, subset_ok=True)
        if isinstance(lookup, ServiceLookup):
            return self._service(lookup)
        if isinstance(lookup, QueryLookup):
            return self._prepared(lookup)
        if isinstance(lookup, NodeLookup):
            return self._node(lookup)
        if isinstance(lookup, AddressLookup):
            return self._address(lookup)
        if isinstance(lookup, InnerName):
            return self._nodata()
        return self._nxdomain()

    # --- kinds of names -----------------------------------------------------------------------------------------------

    def _service(self, lookup: ServiceLookup) -> DnsAnswer:
        instances = self._instances(lookup)
        if instances is None:
            return DnsAnswer(SERVFAIL)
        if not instances:
            has_subdomains = has_longer_tag(self.views.service(lookup.service, lookup.mesh) or (), lookup.tag)
            return self._nodata() if lookup.tag and has_subdomains else self._nxdomain()
        return self._answer_from_instances(instances, self.settings.service_ttl_of(lookup.service))

    def _prepared(self, lookup: QueryLookup) -> DnsAnswer:
        selection = self._execute_prepared(lookup)
        if selection is None:
            return DnsAnswer(SERVFAIL)
        if not selection.instances:
            return self._nxdomain()
        answer = self._answer_from_instances(selection.instances, selection.ttl)
        answer.local_subnet = True
        return answer

    def _near(self, near: str) -> str:
        """Return the node from which distances are measured. `_agent` is this node. `_ip` is the
        node with the client's address, or "" if there is none."""
        if near != "_ip":
            return self.here.node if near == "_agent" else near
        edns = self.question.edns
        if edns and edns.subnet:  # a forwarding resolver has sent its client's subnet
            client_ip = _first_address(edns.subnet)
        else:
            client_ip = make.numeric_address(self.client or "127.0.0.1")
            self.views.cacheable &= not self.client
            if client_ip.is_loopback:
                return self.here.node
        node = (self.views.nodes_by_address() or {}).get(client_ip)
        return node.name if node else ""

    def _answer_from_instances(self, instances: list[Instance], ttl: int) -> DnsAnswer:
        if self.qtype == SRV:
            return DnsAnswer(records=self._srv_records(instances, ttl), subset_ok=True)
        records = self._address_records(self.owner, instances, self.qtype, ttl, depth=0)
        if not records:
            return DnsAnswer(authority=[self._soa()])
        return DnsAnswer(records=records, subset_ok=True)

    def _node(self, lookup: NodeLookup) -> DnsAnswer:
        if self.qtype not in (A, AAAA, ANY, TXT):
            return DnsAnswer()
        node = self._find_node(lookup.node)
        if node is None:
            return DnsAnswer(SERVFAIL)
        if not node:
            return self._nxdomain()
        ttl = self.settings.node_ttl_s
        txt_records = list(make.txt_records(self.owner, node[0].meta, ttl))
        if self.qtype == TXT:
            return DnsAnswer(records=[Record(rr) for rr in txt_records])
        records = self._node_address(self.owner, node[0], self.qtype, ttl, depth=0)
        if self.qtype == ANY:
            return DnsAnswer(records=records + [Record(rr) for rr in txt_records])
        return DnsAnswer(records=records, additional=txt_records if self.settings.node_meta_txt else [])

    def _address(self, lookup: AddressLookup) -> DnsAnswer:
        if lookup.address is None:
            return DnsAnswer()
        record = make.address_record(self.owner.lower(), lookup.address, self.settings.node_ttl_s)
        if self.qtype in (ANY, record.type):
            return DnsAnswer(records=[Record(record)])
        return DnsAnswer(additional=[record])

    def _reverse(self, lookup: ReverseLookup) -> DnsAnswer:
        if lookup.address is None:
            return self._unknown_address()
        nodes = self.views.nodes_by_address()
        if nodes is None:
            return DnsAnswer(SERVFAIL)
        servers = (server for server in self.views.server_nodes() if make.ip_of(server.address) == lookup.address)
        node = nodes.get(lookup.address) or next(servers, None)
        target = self._node_name(node) if node else None
        if target is None:
            services = self.views.instances_at(str(lookup.address))
            if services is None:
                return DnsAnswer(SERVFAIL)
            target = next((self._qualified_name(f"{instance.service}.service") for instance in services), None)
        if target is None:
            return self._unknown_address()
        # Consul returns the PTR record for every type of question.
        authority = [self._soa()] if self.qtype == SOA else []
        return DnsAnswer(records=[Record(make.ptr_record(self.owner, target))], authority=authority)

    def _unknown_address(self) -> DnsAnswer:
        return DnsAnswer(NXDOMAIN, authority=[self._soa()], forwardable=True)

    def _nxdomain(self) -> DnsAnswer:
        return DnsAnswer(NXDOMAIN, authority=[self._soa()])

    def _nodata(self) -> DnsAnswer:
        """Answer NODATA. NXDOMAIN would also deny the names below this one."""
        if self.domain in (domain.lower().rstrip(".") for domain in self.settings.nxdomain_above_names):
            return self._nxdomain()
        return DnsAnswer(authority=[self._soa()])

    # --- catalog lookups ----------------------------------------------------------------------------------------------

    @property
    def _wan(self) -> bool:
        """Whether to use WAN addresses. A remote datacenter always uses them."""
        return self.settings.wan_addresses or bool(self.views.datacenter)

    def _switch_datacenter(self, datacenter: str) -> None:
        """Switch to the catalog of this datacenter; "" is the local one."""
        self.views.datacenter = datacenter
        self.datacenter = datacenter or self.settings.datacenter

    def _instances(self, lookup: ServiceLookup) -> list[Instance] | None:
        """Return the usable instances of a service in random order, or None if the view is missing."""
        registered = self.views.service(lookup.service, lookup.mesh)
        if registered is None:
            return None
        chosen = [instance for instance, reason in select(registered, lookup.tag, self.settings) if not reason]
        if not chosen and not lookup.datacenter:
            for target in dict.fromkeys(target for instance in registered for target in instance.failover):
                instances = self._failover_instances(lookup, target)
                if instances is None or instances:
                    return instances
            self._switch_datacenter("")
        return self._in_order(chosen)

    def _failover_instances(self, lookup: ServiceLookup, target: str) -> list[Instance] | None:
        """Return the instances of one of a service's failover targets, or None if a view is missing."""
        names, _, datacenter = target.lower().rpartition("@")
        tag, _, service = names.rpartition(".")
        if datacenter not in (self.views.datacenters() or ()):
            return None if self.views.missing else []
        self._switch_datacenter(datacenter)
        tag = tag or ("" if service else lookup.tag)
        target_lookup = lookup._replace(service=service or lookup.service, tag=tag, datacenter=datacenter)
        instances = self._instances(target_lookup)
        return instances if instances or self.views.missing else []

    def _execute_prepared(self, lookup: QueryLookup) -> _Selection | None:
        """Return the instances that a prepared query chooses, or None if a view is missing."""
        prepared = self.views.prepared(lookup.query)
        if not prepared:
            return None if prepared is None else _Selection([], 0)
        verdicts = self.views.verdicts(prepared[0], lookup.datacenter)
        if verdicts is None:
            return None
        query = prepared[0].query
        chosen = [instance for instance, reason in verdicts if not reason]
        if not chosen and (query.datacenters or query.nearest_datacenters):
            remote = self._fail_over(prepared[0], lookup.datacenter)
            if remote is None:
                return None
            chosen = remote
        instances = self._in_order(chosen)
        if instances and query.near and (node := self._near(query.near)):
            instances = nearest_first(instances, self.views.coordinates(), node)
        ttl = ttl_seconds(query)
        return _Selection(instances, self.settings.service_ttl_of(query.service.lower()) if ttl is None else ttl)

    def _fail_over(self, prepared: PreparedQueryInfo, origin: str) -> list[Instance] | None:
        """Return the usable instances of the first failover datacenter that has any, or None if a view is missing.

        Switches to that datacenter's catalog, and skips unreachable datacenters. `origin` is the
        datacenter that defines the query, or "" for the local one.
        """
        joined, local = self.views.datacenters() or (), self.settings.datacenter
        names = (local, *(name for name in joined if name != origin)) if origin else joined
        for name in failover_order(prepared.query, names):
            self._switch_datacenter(name if name in joined else "")
            verdicts = self.views.verdicts(prepared, origin)
            if self.views.missing:
                return None
            if chosen := [instance for instance, reason in verdicts or () if not reason]:
                return chosen
        self._switch_datacenter(origin)
        return None if self.views.missing else []

    def _in_order(self, instances: list[Instance]) -> list[Instance]:
        self.shuffled |= len(instances) > 1
        return in_order(instances, self.settings, self.here, self.rng)

    def _find_node(self, name: str) -> tuple[NodeView, ...] | None:
        """Return the node with this name or id, or else the server with this name.

        NS records point to servers, and a server that runs no agent has no node in the catalog.
        """
        node = self.views.node(name)
        if not node and is_id_prefix(name):
            listed = self.views.nodes(name if is_id(name) else "") or ()
            matched = find_by_id(listed, name, lambda candidate: candidate.id)
            node = (matched,) if matched else node
        if not node:
            servers = self.views.server_nodes()
            return tuple(server for server in servers if server.name.lower() == name)[:1] or node
        return node

    # --- records ------------------------------------------------------------------------------------------------------

    def _srv_records(self, instances: list[Instance], ttl: int) -> list[Record]:
        records, seen = [], set()
        for instance in instances:
            port = service_port(instance, self._wan)
            target, address = self._srv_target(instance)
            identity = (instance.node.name, address, port)
            if identity in seen or target is None:
                continue
            seen.add(identity)
            ip = make.ip_of(address)
            if ip is not None:
                additional = [make.address_record(target, ip, ttl)]
            else:
                _, *target_records = self._cname_chain(target, address, ttl, depth=0)
                additional = [rr for rr in target_records if rr.type != TXT]
            node_name = self._node_name(instance.node)
            if self.settings.node_meta_txt and node_name is not None:
                additional += make.txt_records(node_name, instance.node.meta, ttl)
            srv = make.srv_record(self.owner, instance.weight, port, target, ttl)
            records.append(Record(srv, tuple(additional), instance))
            if len(records) == MAX_TCP_SRV_ANSWERS:
                break
        return records

    def _srv_target(self, instance: Instance) -> tuple[Name | None, str]:
        """Return the target name of an SRV record, and the address or host name that it resolves to."""
        wan = self._wan
        own_address = self._own_address(self.owner, instance, SRV)
        address = own_address or node_address(instance.node, SRV, wan)
        ip = make.ip_of(address)
        if ip is None:
            return make.host_name(address), address
        # The node's name resolves to its main address, so it can't be the target if a tagged address is meant.
        target = self._node_name(instance.node) if not own_address and address == instance.node.address else None
        if target is None:
            target = self._qualified_name(f"{ip.packed.hex()}.addr")
        return target, address

    def _own_address(self, owner: Name, instance: Instance, qtype: int) -> str:
        """Return the instance's own address, or "" to use the node's address.

        The node's IP address is also used if the instance's address is the queried name, which would be a CNAME loop.
        """
        wan = self._wan
        address = service_address(instance, qtype, wan)
        is_cname_loop = make.ip_of(address) is None and make.domain_name(address) == owner
        return "" if is_cname_loop and make.ip_of(node_address(instance.node, qtype, wan)) else address

    def _address_records(
        self, owner: Name, instances: list[Instance], qtype: int, ttl: int, depth: int
    ) -> list[Record]:
        """Return a record for each address of the requested family, or else a CNAME for the first host name."""
        records: dict[bytes, Record] = {}
        hosts: list[tuple[str, Instance]] = []
        wan = self._wan
        for instance in instances:
            address = self._own_address(owner, instance, qtype) or node_address(instance.node, qtype, wan)
            ip = make.ip_of(address)
            if ip is None:
                hosts += [(address, instance)] if make.host_name(address) else []
            elif _matches_qtype(ip, qtype):
                record = make.address_record(owner, ip, ttl)
                records.setdefault(record.data, Record(record, instance=instance))
        if records or not hosts:
            return list(records.values())[: self.settings.a_record_limit or None]
        host, first = hosts[0]
        return [Record(rr, instance=first) for rr in self._cname_chain(owner, host, ttl, depth) if rr.type != TXT]

    def _node_address(self, owner: Name, node: NodeView, qtype: int, ttl: int, depth: int) -> list[Record]:
        address = node_address(node, qtype, self._wan)
        ip = make.ip_of(address)
        if ip is not None:
            return [Record(make.address_record(owner, ip, ttl))] if _matches_qtype(ip, qtype) else []
        return [Record(rr) for rr in self._cname_chain(owner, address, ttl, depth)]

    def _cname_chain(self, owner: Name, host: str, ttl: int, depth: int) -> list[ResourceRecord]:
        """Return a CNAME record for `host`, followed by the known records of that host."""
        target = make.host_name(host)
        if target is None:
            return []
        chain = [make.cname_record(owner, target, ttl)]
        if depth == _MAX_CNAME_DEPTH:
            return chain
        lookup = self._parse_text(host)
        if isinstance(lookup, Outside):
            return [*chain, *self.views.host(target, AAAA if self.qtype == AAAA else A)]
        # Consul adds addresses of any family. Prefer the requested family if the target has such
        # addresses.
        if self.qtype in (A, AAAA):
            wanted = self._resolve_target(target, lookup, self.qtype, ttl, depth + 1)
            if any(rr.type == self.qtype for rr in wanted):
                return chain + wanted
        return chain + self._resolve_target(target, lookup, ANY, ttl, depth + 1)

    def _resolve_target(self, name: Name, lookup: Lookup, qtype: int, ttl: int, depth: int) -> list[ResourceRecord]:
        """Return the addresses of a CNAME target in our own domains."""
        previous_datacenter = self.views.datacenter
        if isinstance(lookup, ServiceLookup | QueryLookup | NodeLookup):
            if lookup.datacenter and lookup.datacenter not in (self.views.datacenters() or ()):
                return []
            self._switch_datacenter(lookup.datacenter)
        try:
            return self._target_records(name, lookup, qtype, ttl, depth)
        finally:
            self._switch_datacenter(previous_datacenter)

    def _target_records(self, name: Name, lookup: Lookup, qtype: int, ttl: int, depth: int) -> list[ResourceRecord]:
        instances: list[Instance] = []
        if isinstance(lookup, ServiceLookup):
            instances = self._instances(lookup) or []
        if isinstance(lookup, QueryLookup) and (chosen := self._execute_prepared(lookup)):
            instances = chosen.instances
        if instances:
            return [record.rr for record in self._address_records(name, instances, qtype, ttl, depth)]
        if isinstance(lookup, AddressLookup) and lookup.address is not None:
            return [make.address_record(name, lookup.address, ttl)]
        if isinstance(lookup, NodeLookup) and (node := self._find_node(lookup.node)):
            addresses = [record.rr for record in self._node_address(name, node[0], qtype, ttl, depth)]
            txt_records = make.txt_records(name, node[0].meta, ttl) if addresses and self.settings.node_meta_txt else ()
            return [*addresses, *txt_records]
        return []

    def _name_servers(self) -> tuple[list[ResourceRecord], list[ResourceRecord]]:
        """Return NS and glue records for up to three healthy servers, or for any if none is healthy.

        As in Consul, the servers are always local, even if the name is in a remote datacenter.
        """
        self._switch_datacenter("")
        verdicts = select(self.views.server_instances() or (), "", self.settings)
        servers = [server.node for server, reason in verdicts if not reason] or list(self.views.server_nodes())
        self.rng.shuffle(servers)
        self.shuffled |= len(servers) > 1
        ttl = self.settings.node_ttl_s
        records, glue = [], []
        for server in servers[:_MAX_NAME_SERVERS]:
            name, ip = self._node_name(server), make.ip_of(server.address)
            if name is not None and ip is not None:
                records.append(make.ns_record(self.suffix, name.lower(), ttl))
                glue.append(make.address_record(name.lower(), ip, ttl))
        return records, glue

    def _soa(self) -> ResourceRecord:
        return make.soa_record(self.zone, self.settings.soa, int(self.now))

    # --- names --------------------------------------------------------------------------------------------------------

    def _qualified_name(self, prefix: str) -> Name | None:
        """Append the current datacenter and domain to `prefix`. Return None if DNS can't represent the result."""
        name = make.domain_name(f"{prefix}.{self.datacenter}")
        return None if name is None or len(name) + len(self.suffix) - 1 > make.MAX_NAME else name[:-1] + self.suffix

    def _node_name(self, node: NodeView) -> Name | None:
        return self._qualified_name(f"{node.name}.node")

    def _parse(self, name: tuple[bytes, ...], qtype: int) -> Lookup:
        return parse(name, qtype, self.settings.domains, self.settings.datacenter)

    def _parse_text(self, host: str) -> Lookup:
        return self._parse(tuple(host.encode().removesuffix(b".").split(b".")), A)


def _first_address(subnet: bytes) -> IPv4Address | IPv6Address | None:
    """Return the first address of a client subnet: the client's own, if the prefix has full length."""
    length = {1: 4, 2: 16}.get(subnet[1])
    return None if length is None else ip_address(subnet[4:].ljust(length, b"\0"))


def _matches_qtype(ip: IPv4Address | IPv6Address, qtype: int) -> bool:
    # Consul answers a TXT question for a service with the service's addresses.
    return qtype in (ANY, TXT) or qtype == (A if ip.version == 4 else AAAA)
