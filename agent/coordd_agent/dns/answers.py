"""Builds the answer to a DNS question. It matches Consul's, except where that misleads resolvers:
an answer section has only CNAMEs and records of the requested type, and a CNAME chain that can't
be followed through our own domains gives SERVFAIL.

An answer depends only on the fields of `Resolution`. A view that is not cached yet is recorded in
`views.missing`, and the answer is then SERVFAIL or incomplete. The caller can fetch the missing
views and retry with the same `turn`.
"""

import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address
from operator import itemgetter
from typing import NamedTuple, TypeAlias

from coordd.messages.prepared_query import PreparedQueryInfo
from coordd_agent.catalog.locality import UNKNOWN, Location
from coordd_agent.catalog.node_ids import find_by_id, is_id, is_id_prefix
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
    labels_of,
    parse,
)
from coordd_agent.dns.packets import MAX_TCP_SRV_ANSWERS, DnsAnswer, Pool, Record
from coordd_agent.dns.question import Question
from coordd_agent.dns.records import (
    AAAA,
    ANY,
    AXFR,
    CNAME,
    NOERROR,
    NOTIMP,
    NS,
    NXDOMAIN,
    PTR,
    REFUSED,
    SERVFAIL,
    SOA,
    SRV,
    TXT,
    A,
    Name,
    ResourceRecord,
)
from coordd_agent.dns.selection import Rank, by_distance, by_locality, has_longer_tag, in_order, select, tier_lengths
from coordd_agent.dns.views import HostLookup, Instance, NodeView, Views, node_address, service_address, service_port
from coordd_agent.settings import DnsSettings
from coordd_agent.views.prepared_queries import failover_order, ttl_seconds

MAX_ALIASES = 16
"""Maximum length of a CNAME chain up to its last name in our own domains."""
_MAX_NAME_SERVERS = 3
_NEED_ADDRESSES = (A, AAAA, ANY, SRV)

_Aliases: TypeAlias = tuple[Name, ...]
"""The names in lower case whose CNAMEs have led to the current name."""


class _Selection(NamedTuple):
    instances: list[Instance]
    """Sorted by `rank`, and otherwise in random order."""
    ttl: int
    rank: Rank | None = None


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
    turn: int = 0
    """Chooses among host names and name servers. The first choice of `n` is `turn % n`."""
    wants_pool: bool = False

    def __post_init__(self) -> None:
        self._shuffled, self._choices, self._rotates = False, 1, True
        self._pool: Pool | None = None
        self._is_broken = False
        """Whether a CNAME chain has a loop, is too long, or needs a missing view."""
        self._locality = by_locality(self.settings, self.here)
        self.qtype, self.owner = self.question.qtype, self.question.owner
        self.lookup = self._parse(self.question.name, self.qtype)
        self.domain = self.settings.domains[0] if isinstance(self.lookup, Outside) else self.lookup.domain
        """The name's domain in lower case. `suffix` is its encoded form, in the client's case."""
        self.datacenter = self.settings.datacenter
        self.zone = make.domain_name(self.domain) or b"\0"
        self.suffix = self.zone if isinstance(self.lookup, ReverseLookup) else self.owner[-len(self.zone) :]

    def answer(self) -> DnsAnswer:
        answer = self._answer()
        if self._is_broken:
            # Stub resolvers would take the chain without an address for "no such host".
            return DnsAnswer(SERVFAIL)
        if not answer.records and answer.rcode == NOERROR and not answer.authority:
            answer.authority = [self._soa()]  # RFC 2308, section 3
        answer.shuffled, answer.choices = self._shuffled, self._choices
        answer.rotates = self._rotates and self._choices == 1
        answer.pool = self._pool if answer.rotates else None
        return answer

    def _answer(self) -> DnsAnswer:
        lookup = self.lookup
        if isinstance(lookup, Outside):
            return DnsAnswer(REFUSED, authoritative=False, forwardable=True)
        if isinstance(lookup, ServiceLookup | QueryLookup | NodeLookup) and lookup.datacenter:
            joined = self.views.joined_name(lookup.datacenter)
            if not joined:
                return DnsAnswer(SERVFAIL) if joined is None else self._nxdomain()
            lookup = lookup._replace(datacenter=joined)
            self._switch_datacenter(joined)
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
        ttl = self.settings.service_ttl_of(lookup.service)
        return self._answer_from_instances(_Selection(instances, ttl, self._locality))

    def _prepared(self, lookup: QueryLookup) -> DnsAnswer:
        selection = self._execute_prepared(lookup)
        if selection is None:
            return DnsAnswer(SERVFAIL)
        if not selection.instances:
            return self._nxdomain()
        answer = self._answer_from_instances(selection)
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
        node = self.views.node_at(client_ip)
        return node[0].name if node else ""

    def _answer_from_instances(self, selection: _Selection) -> DnsAnswer:
        if self.qtype == SRV:
            # A proxy replaces its backends with each SRV answer, so a subset is not a complete answer.
            records = self._srv_records(selection)
            return DnsAnswer(records=records, trimmed=len(records) == MAX_TCP_SRV_ANSWERS < len(selection.instances))
        records = self._address_records(self.owner, selection, self.qtype, ())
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
        chain = self._node_address(self.owner, node[0], self.qtype, ttl, ())
        records = [Record(rr) for rr in chain if rr.type != TXT]
        metadata = [rr for rr in chain if rr.type == TXT] + txt_records
        if self.qtype == ANY:
            self._rotates = False  # a pool must be the end of its answer
            return DnsAnswer(records=records + [Record(rr) for rr in metadata])
        return DnsAnswer(records=records, additional=metadata if self.settings.node_meta_txt else [])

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
        nodes = self.views.node_at(lookup.address)
        servers = (server for server in self.views.server_nodes() if make.ip_of(server.address) == lookup.address)
        node = nodes[0] if nodes else next(servers, None)
        target = self._node_name(node) if node else None
        if target is None:
            services = None if nodes is None else self.views.instances_at(str(lookup.address))
            if services is None:
                return DnsAnswer(SERVFAIL, forwardable=True)
            target = next((self._qualified_name(f"{instance.service}.service") for instance in services), None)
        if target is None:
            return self._unknown_address()
        if self.qtype not in (PTR, ANY):
            return DnsAnswer(authority=[self._soa()])
        return DnsAnswer(records=[Record(make.ptr_record(self.owner, target))])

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
        is_partial = self.views.is_partial(lookup.service, lookup.mesh)
        verdicts = select(registered, lookup.tag, self.settings, is_partial=is_partial, port=lookup.port)
        chosen = [instance for instance, reason in verdicts if not reason]
        if not chosen and is_partial:
            self.views.reject_partial()
            return None
        if not chosen and not lookup.datacenter:
            targets = dict.fromkeys(target for instance in registered for target in instance.failover)
            datacenter, instances = self.views.fail_over(targets, partial(self._failover_instances, lookup))
            self._switch_datacenter(datacenter)
            return instances
        return in_order(chosen, self._locality, self.rng)

    def _failover_instances(self, lookup: ServiceLookup, target: str) -> list[Instance] | None:
        """Return the instances of one of a service's failover targets, or None if a view is missing."""
        names, _, label = target.lower().rpartition("@")
        tag, _, service = names.rpartition(".")
        if not (datacenter := self.views.joined_name(label)):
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
        rank = self._locality
        if chosen and query.near and (node := self._near(query.near)):
            nodes = (node, *(instance.node.name for instance in chosen))
            rank = by_distance(self.views.coordinates(prepared[0], nodes), node, rank)
        ttl = ttl_seconds(query)
        ttl = self.settings.service_ttl_of(query.service.lower()) if ttl is None else ttl
        return _Selection(in_order(chosen, rank, self.rng), ttl, rank)

    def _fail_over(self, prepared: PreparedQueryInfo, origin: str) -> list[Instance] | None:
        """Return the usable instances of the datacenter that `Views.fail_over` chooses, and switch to its catalog.

        Skips datacenters that are unreachable or whose view is missing, and returns None if a view is
        missing and no other datacenter has instances. `origin` is the datacenter that defines the
        query, or "" for the local one.
        """
        joined, local = self.views.datacenters() or (), self.settings.datacenter
        names = (local, *(name for name in joined if name != origin)) if origin else joined

        def instances_in(name: str) -> list[Instance]:
            self._switch_datacenter(name if name in joined else "")
            return [instance for instance, reason in self.views.verdicts(prepared, origin) or () if not reason]

        datacenter, chosen = self.views.fail_over(failover_order(prepared.query, names), instances_in)
        self._switch_datacenter(datacenter if chosen else origin)
        return chosen or (None if self.views.missing else [])

    def _choose(self, count: int) -> int:
        """Return whose turn it is among `count` candidates."""
        if self._choices == 1:
            self._choices = count
        else:
            self._shuffled |= count > 1  # the packet cache counts the turns of the first choice only
        self.turn, index = divmod(self.turn, count)
        return index

    def _find_node(self, name: str) -> tuple[NodeView, ...] | None:
        """Return the node with this name or id, or else the server with this name.

        NS records point to servers, and a server that runs no agent has no node in the catalog.
        """
        node = self.views.node(name)
        if not node and is_id_prefix(name):
            listed = self.views.nodes(name if is_id(name) else "")
            matched = find_by_id(listed or (), name, lambda candidate: candidate.id)
            node = (matched,) if matched else None if listed is None else node
        if not node:
            servers = self.views.server_nodes()
            return tuple(server for server in servers if server.name.lower() == name)[:1] or node
        return node

    # --- records ------------------------------------------------------------------------------------------------------

    def _srv_records(self, selection: _Selection) -> list[Record]:
        records, seen, ttl = [], set(), selection.ttl
        glue: dict[Name, list[ResourceRecord]] = {}
        for instance in selection.instances:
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
                if target not in glue:
                    glue[target] = self._glue(target, ttl)
                additional = list(glue[target])
            node_name = self._node_name(instance.node)
            if self.settings.node_meta_txt and node_name is not None:
                additional += make.txt_records(node_name, instance.node.meta, ttl)
            srv = make.srv_record(self.owner, instance.weight, port, target, ttl)
            records.append(Record(srv, tuple(additional), instance))
            if len(records) == MAX_TCP_SRV_ANSWERS and not self.wants_pool:
                break
        # A rotation would repeat the targets' own random choices.
        self._rotates = not self._shuffled and self._choices == 1
        self._shuffled, self._choices, self._pool = len(records) > 1 or not self._rotates, 1, None
        if self._shuffled and self.wants_pool:
            listed = [record.instance for record in records if record.instance is not None]
            self._pool = Pool(records, tier_lengths(listed, selection.rank))
        return records[:MAX_TCP_SRV_ANSWERS]

    def _glue(self, target: Name, ttl: int) -> list[ResourceRecord]:
        """Return the records that resolve an SRV target, or none if that fails. The client can then query it."""
        records = self._follow(target, ttl, ())
        is_broken, self._is_broken = self._is_broken, False
        return [] if is_broken else [rr for rr in records if rr.type != TXT]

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
        is_cname_loop = make.ip_of(address) is None and make.domain_name(address.lower()) == owner.lower()
        return "" if is_cname_loop and make.ip_of(node_address(instance.node, qtype, wan)) else address

    def _address_records(self, owner: Name, selection: _Selection, qtype: int, aliases: _Aliases) -> list[Record]:
        """Return a record for each address of the requested family, or else a CNAME for one host name."""
        records: dict[bytes, Record] = {}
        listed: list[tuple[Record, Instance]] = []
        hosts: list[tuple[Name, Instance]] = []
        wan, ttl = self._wan, selection.ttl
        for instance in selection.instances:
            address = self._own_address(owner, instance, qtype) or node_address(instance.node, qtype, wan)
            ip = make.ip_of(address)
            if ip is None:
                hosts += [(host, instance)] if (host := make.host_name(address)) else []
            elif _matches_qtype(ip, qtype):
                record = make.address_record(owner, ip, ttl)
                listed.append((records.setdefault(record.data, Record(record, instance=instance)), instance))
        if hosts and not records:
            target, instance = self._choose_host(hosts, selection.rank, (*aliases, owner.lower()))
            chain = self._cname_chain(owner, target, ttl, aliases)
            others = (
                self._own_address(owner, other, family) or node_address(other.node, family, wan)
                for other in selection.instances
                for family in (A, AAAA)
            )
            chain = self._flatten_if_mixed(chain, others)
            return [Record(rr, instance=instance) for rr in chain if rr.type != TXT]
        self._shuffled |= len(records) > 1
        if len(records) > 1 and self.wants_pool:
            tiers = tier_lengths([instance for _, instance in listed], selection.rank)
            self._pool = Pool([record for record, _ in listed], tiers)
        return list(records.values())[: self.settings.a_record_limit or None]

    def _choose_host(
        self, hosts: list[tuple[Name, Instance]], rank: Rank | None, aliases: _Aliases
    ) -> tuple[Name, Instance]:
        """Return the host of the first tier whose turn it is, if possible one that does not close a loop."""
        hosts = [host for host in hosts if host[0].lower() not in aliases] or hosts
        nearest = hosts[: tier_lengths([instance for _, instance in hosts], rank)[0]]
        nearest.sort(key=itemgetter(0))
        return nearest[self._choose(len(nearest))]

    def _node_address(
        self, owner: Name, node: NodeView, qtype: int, ttl: int, aliases: _Aliases
    ) -> list[ResourceRecord]:
        address = node_address(node, qtype, self._wan)
        ip = make.ip_of(address)
        if ip is not None:
            return [make.address_record(owner, ip, ttl)] if _matches_qtype(ip, qtype) else []
        target = make.host_name(address)
        chain = [] if target is None else self._cname_chain(owner, target, ttl, aliases)
        return self._flatten_if_mixed(chain, (node_address(node, family, self._wan) for family in (A, AAAA)))

    # --- CNAME chains -------------------------------------------------------------------------------------------------

    def _cname_chain(self, owner: Name, target: Name, ttl: int, aliases: _Aliases) -> list[ResourceRecord]:
        """Return a CNAME record, followed by the records of its target if the question needs addresses."""
        cname = make.cname_record(owner, target, ttl)
        if self.qtype not in _NEED_ADDRESSES:
            return [cname]
        return [cname, *self._follow(target, ttl, (*aliases, owner.lower()))]

    def _flatten_if_mixed(self, chain: list[ResourceRecord], addresses: Iterable[str]) -> list[ResourceRecord]:
        """Return a name's chain. If one of its `addresses` is an IP address, return only the chain's
        addresses, as records of that name.

        A cached CNAME applies to all types (RFC 1034, 3.6.2), so it would hide the IP address.
        """
        if not chain or not any(map(make.ip_of, addresses)):
            return chain
        self._is_broken = False  # musl fails a whole lookup if one family gets SERVFAIL
        self._rotates = False  # a pool has the target's name
        owner, ttl = chain[0].owner, min(rr.ttl for rr in chain)
        return [rr._replace(owner=owner, ttl=ttl) for rr in chain if rr.type in (A, AAAA)]

    def _follow(self, name: Name, ttl: int, aliases: _Aliases) -> list[ResourceRecord]:
        """Return the further CNAMEs and the addresses of a name, or mark the chain as broken."""
        lookup = self._parse(labels_of(name), A)
        records: list[ResourceRecord] | None
        if name.lower() in aliases or len(aliases) > MAX_ALIASES:
            records = None
        elif isinstance(lookup, Outside | ReverseLookup):
            records = self._outside_records(name, ttl, aliases)
        else:
            previous_datacenter = self.views.datacenter
            records = self._inside_records(name, lookup, ttl, aliases)
            self._switch_datacenter(previous_datacenter)
        self._is_broken |= records is None
        return records or []

    def _outside_records(self, name: Name, ttl: int, aliases: _Aliases) -> list[ResourceRecord]:
        """Return the chain that the upstream servers have for a name, without unrelated records.

        An unresolved name does not break the chain, because the client may follow the CNAME itself.
        """
        lookup = HostLookup(name, AAAA if self.qtype == AAAA else A)
        known = self.views.host(*lookup)
        cnames, chain = {rr.owner.lower(): rr for rr in known if rr.type == CNAME}, []
        while cname := cnames.get(name.lower()):
            chain.append(cname)
            name, aliases = cname.target, (*aliases, name.lower())
            if name.lower() in aliases or not isinstance(self._parse(labels_of(name), A), Outside | ReverseLookup):
                return chain + self._follow(name, ttl, aliases)
        addresses = [rr for rr in known if rr.type == lookup.qtype and rr.owner.lower() == name.lower()]
        if len(addresses) > 1:
            self.rng.shuffle(addresses)
            self._shuffled, self._rotates = True, False
        return chain + addresses[: self.settings.a_record_limit or None]

    def _inside_records(self, name: Name, lookup: Lookup, ttl: int, aliases: _Aliases) -> list[ResourceRecord] | None:
        """Return the records of a CNAME target in our own domains, or None if a view is missing."""
        qtype = self.qtype if self.qtype in (A, AAAA) else ANY
        if isinstance(lookup, AddressLookup) and lookup.address is not None:
            return [make.address_record(name, lookup.address, ttl)] if _matches_qtype(lookup.address, qtype) else []
        if not isinstance(lookup, ServiceLookup | QueryLookup | NodeLookup):
            return []
        if lookup.datacenter:
            if not (joined := self.views.joined_name(lookup.datacenter)):
                return None if joined is None else []
            lookup = lookup._replace(datacenter=joined)
        self._switch_datacenter(lookup.datacenter)
        if isinstance(lookup, NodeLookup):
            node = self._find_node(lookup.node)
            if not node:
                return None if node is None else []
            records = self._node_address(name, node[0], qtype, ttl, aliases)
            with_metadata = records and self.settings.node_meta_txt
            return [*records, *(make.txt_records(name, node[0].meta, ttl) if with_metadata else ())]
        if isinstance(lookup, QueryLookup):
            selection = self._execute_prepared(lookup)
        else:
            instances = self._instances(lookup)
            selection = None if instances is None else _Selection(instances, ttl, self._locality)
        if selection is None:
            return None
        return [record.rr for record in self._address_records(name, selection._replace(ttl=ttl), qtype, aliases)]

    # --- the zone -----------------------------------------------------------------------------------------------------

    def _name_servers(self) -> tuple[list[ResourceRecord], list[ResourceRecord]]:
        """Return NS and glue records for up to three healthy servers, or for any if none is healthy.

        As in Consul, the servers are always local, even if the name is in a remote datacenter.
        """
        self._switch_datacenter("")
        verdicts = select(self.views.server_instances() or (), "", self.settings)
        servers = [server.node for server, reason in verdicts if not reason] or list(self.views.server_nodes())
        first = self._choose(len(servers) or 1)
        ttl = self.settings.node_ttl_s
        records, glue = [], []
        for server in (servers[first:] + servers[:first])[:_MAX_NAME_SERVERS]:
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

    def _parse(self, name: Sequence[bytes], qtype: int) -> Lookup:
        return parse(name, qtype, self.settings.domains, self.settings.datacenter, self.views.joined_name)


def _first_address(subnet: bytes) -> IPv4Address | IPv6Address | None:
    """Return the first address of a client subnet: the client's own, if the prefix has full length."""
    length = {1: 4, 2: 16}.get(subnet[1])
    return None if length is None else ip_address(subnet[4:].ljust(length, b"\0"))


def _matches_qtype(ip: IPv4Address | IPv6Address, qtype: int) -> bool:
    return qtype in (ANY, A if ip.version == 4 else AAAA)
