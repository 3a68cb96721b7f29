"""The consul-template functions that query the cluster.

They query through `Ask`, and return an empty result until the reply arrives
(`coordd_cli.watching.templates`).
"""

import re
from collections.abc import Callable, Iterable, Mapping
from functools import cache, cached_property
from typing import Any

from coordd.messages import query as q
from coordd.messages.named_ports import consul_ports
from coordd.messages.query import CheckInfo, HealthEntry, KvPair, NodeInfo, Query
from coordd.messages.results import ServiceInfo, status_of
from coordd.services.server_instances import SERVERS
from coordd_cli.watching.go.go_template import TemplateError
from coordd_cli.watching.go.go_values import GoStruct, HealthChecks, ServiceStruct, Strings, to_text
from coordd_cli.watching.go.key_paths import clean_key
from coordd_cli.watching.remote import AnyQuery, RemoteQuery
from coordd_cli.watching.topology import JoinedDatacenters, ServerInstances

Ask = Callable[[AnyQuery], Any]
"""Returns the answer to a query, or None if it has not arrived yet."""

_SERVICE = re.compile(
    r"(?:(?P<tag>[^@~|]+)\.)?(?P<name>[^.@~|?\s]+)(?:@(?P<datacenter>[^~|\s]+))?(?:~[^|\s]+)?(?:\|(?P<states>.*))?"
)
_DATACENTER = re.compile(r"@([\w.-]*)$")
_STATES = ("any", "passing", "warning", "critical", "maintenance")


def cluster_functions(ask: Ask, about_agent: Callable[[str], str]) -> Mapping[str, Callable[..., Any]]:
    """Return the functions for one rendering, by name. `about_agent` returns a field of the agent's status, such as
    `node`."""
    cluster = _Cluster(ask, about_agent)
    # A loop may repeat a call for each item of its result, so a result is converted once.
    ls, tree = cache(cluster.ls), cache(cluster.tree)
    return {
        "datacenters": cluster.datacenters,
        "service": cache(cluster.service),
        "services": cache(cluster.services),
        "key": cluster.key,
        "keyExists": cluster.key_exists,
        "keyOrDefault": cluster.key_or_default,
        "ls": ls,
        "safeLs": _not_empty(ls, cluster.pairs),
        "tree": tree,
        "safeTree": _not_empty(tree, cluster.pairs),
        "node": cache(cluster.node),
        "nodes": cache(cluster.nodes),
    }


def _not_empty(find: Callable[[str], list[GoStruct]], ask: Callable[[str], Any]) -> Callable[[str], list[GoStruct]]:
    """Make a function that raises an error for an empty result, so that the template's file stays
    as it is."""

    def checked(prefix: str) -> list[GoStruct]:
        pairs = find(prefix)
        if not pairs and ask(prefix) is not None:
            raise TemplateError(f"there are no keys that begin with {prefix!r}")
        return pairs

    return checked


class _Cluster:
    def __init__(self, ask: Ask, about_agent: Callable[[str], str]) -> None:
        self._ask = ask
        self._about_agent = about_agent

    @cached_property
    def _datacenter(self) -> str:
        return self._about_agent("datacenter")

    def _remote(self, datacenter: str | None) -> str:
        """Return the name of a remote datacenter, or "" for the local one."""
        return datacenter if datacenter and datacenter.lower() != self._datacenter.lower() else ""

    def _ask_in(self, datacenter: str | None, query: Query) -> Any:
        remote = self._remote(datacenter)
        return self._ask(RemoteQuery(remote, query) if remote else query)

    def _servers(self, datacenter: str | None) -> tuple[HealthEntry, ...]:
        """Return the instances of the service `consul`, which are not in the catalog."""
        answer = self._ask(ServerInstances(self._remote(datacenter)))
        return answer.entries if answer else ()

    def datacenters(self, ignore_failing: bool = False) -> list[str]:
        answer = self._ask(JoinedDatacenters())
        joined = (info.name for info in (answer.joined if answer else ()) if info.up or not ignore_failing)
        return sorted((self._datacenter, *joined))

    def service(self, name: str, *states: str) -> list[GoStruct]:
        """Return the instances of `[TAG.]NAME[@DATACENTER][~NEAR][|STATES]`. Without states, these
        are the ones that are passing."""
        if not name:
            return []
        parsed = _SERVICE.fullmatch(name)
        if parsed is None:
            raise ValueError(f"{name!r} is not a valid service: expected [TAG.]NAME[|STATE,...]")
        wanted = [state.strip() for state in ",".join((*states, parsed["states"] or "")).split(",") if state.strip()]
        for state in wanted:
            if state not in _STATES:
                raise ValueError(f"{state!r} is not a service status: expected one of {', '.join(_STATES)}")
        answer = self._ask_in(parsed["datacenter"], q.ServiceHealth(parsed["name"]))
        entries = answer.entries if answer else ()
        if not entries and parsed["name"].lower() == SERVERS:
            entries = self._servers(parsed["datacenter"])
        tag = (parsed["tag"] or "").lower()
        instances = [_instance(entry) for entry in entries if tag in ("", *map(str.lower, entry.service.service.tags))]
        fitting = [
            instance for instance in instances if "any" in wanted or instance["Status"] in (wanted or ("passing",))
        ]
        return sorted(fitting, key=lambda instance: (instance["Node"], instance["ID"]))

    def services(self, place: str = "", *_: str) -> list[GoStruct]:
        """Return the names of all services, with `@DATACENTER` those of another one."""
        datacenter = _split_datacenter(place)[1]
        answer = self._ask_in(datacenter, q.ListServices())
        services = ({SERVERS: ()} if self._servers(datacenter) else {}) | dict(answer.services if answer else ())
        return [GoStruct(Name=name, Tags=sorted(tags)) for name, tags in sorted(services.items())]

    def _read_keys(self, query: type[q.KvGet | q.KvList], argument: str) -> tuple[str, Any]:
        """Return the path that was read, and its answer. As over HTTP, `a//b` means `a/b` unless
        the exact path has keys."""
        path, datacenter = _split_datacenter(argument)
        answer = self._ask_in(datacenter, query(path))
        cleaned = clean_key(path)
        if answer is None or answer.pairs or cleaned == path or (not cleaned and query is q.KvGet):
            return path, answer
        return cleaned, self._ask_in(datacenter, query(cleaned))

    def _pair(self, key: str) -> Any:
        return self._read_keys(q.KvGet, key)[1]

    def _value(self, key: str) -> str | None:
        answer = self._pair(key)
        return to_text(answer.pairs[0].value) if answer and answer.pairs else None

    def key(self, key: str) -> str:
        """Return the value of a key. Raises: TemplateError if there is no such key, and the file
        stays as it is. consul-template would wait for the key."""
        value = self._value(key)
        if value is None and self._pair(key) is not None:
            raise TemplateError(f"there is no key {key!r}")
        return value or ""

    def key_exists(self, key: str) -> bool:
        return self._value(key) is not None

    def key_or_default(self, key: str, default: Any) -> Any:
        return self._value(key) or default

    def pairs(self, prefix: str) -> Any:
        return self._read_keys(q.KvList, prefix)[1]

    def tree(self, prefix: str = "") -> list[GoStruct]:
        """Return all keys with the prefix, except directory placeholders."""
        path, answer = self._read_keys(q.KvList, prefix)
        return [_pair(pair, path) for pair in (answer.pairs if answer else ()) if not pair.key.endswith("/")]

    def ls(self, prefix: str = "") -> list[GoStruct]:
        return [pair for pair in self.tree(prefix) if pair["Key"] and "/" not in pair["Key"]]

    def nodes(self, place: str = "", *_: str) -> list[GoStruct]:
        """Return all nodes, with `@DATACENTER[~NEAR]` those of another datacenter."""
        datacenter = _split_datacenter(place.partition("~")[0])[1]
        answer = self._ask_in(datacenter, q.ListNodes())
        nodes = sorted(answer.nodes if answer else (), key=lambda node: node.node)
        return [self._node(node, datacenter) for node in nodes]

    def node(self, name: str = "") -> GoStruct | None:
        """Return a node with its services. Without a name it is the agent's node."""
        path, datacenter = _split_datacenter(name)
        answer = self._ask_in(datacenter, q.NodeCatalog(path or self._about_agent("node")))
        if not answer or not answer.entries:
            return None
        entry = answer.entries[0]
        servers = (server.service for server in self._servers(datacenter) if server.node.node == entry.node.node)
        services = sorted((*entry.services, *servers), key=lambda info: (info.service.name, info.service.id))
        return GoStruct(
            Node=self._node(entry.node, datacenter), Services=[_service_of_node(service) for service in services]
        )

    def _node(self, node: NodeInfo, datacenter: str) -> GoStruct:
        return GoStruct(
            ID=node.node_id,
            Node=node.node,
            Address=node.address,
            Datacenter=self._remote(datacenter) or self._datacenter,
            TaggedAddresses=Strings(node.tagged_addresses),
            Meta=Strings(node.meta),
        )


def _split_datacenter(argument: str) -> tuple[str, str]:
    """Divide `config/app@dc2` into the key and the datacenter, or "" if none is named."""
    suffix = _DATACENTER.search(argument)
    return _DATACENTER.sub("", argument).removeprefix("/"), suffix[1] if suffix else ""


def _service_of_node(info: ServiceInfo) -> GoStruct:
    service = info.service
    return ServiceStruct(
        ID=service.id,
        Service=service.name,
        Tags=sorted(service.tags),
        Meta=Strings(service.meta),
        Port=service.port,
        Address=service.address,
        EnableTagOverride=service.enable_tag_override,
        **_ports(info),
    )


def _ports(info: ServiceInfo) -> dict[str, list[GoStruct]]:
    ports = consul_ports(info.later)
    return {"Ports": [GoStruct(port) for port in ports]} if ports else {}


def _instance(entry: HealthEntry) -> GoStruct:
    service, node, status = entry.service.service, entry.node, status_of(entry.checks)
    return ServiceStruct(
        Node=node.node,
        NodeID=node.node_id,
        NodeAddress=node.address,
        NodeTaggedAddresses=Strings(node.tagged_addresses),
        NodeMeta=Strings(node.meta),
        ServiceMeta=Strings(service.meta),
        Address=entry.address,
        ServiceTaggedAddresses={
            name: GoStruct(Address=address, Port=port) for name, (address, port) in service.tagged_addresses.items()
        },
        ID=service.id,
        Name=service.name,
        Tags=sorted(service.tags),
        Checks=HealthChecks(_checks(entry.checks), status),
        Status=status,
        Port=service.port,
        Weights=GoStruct(Passing=service.weight_passing, Warning=service.weight_warning),
        **_ports(entry.service),
    )


def _checks(checks: Iterable[CheckInfo]) -> list[GoStruct]:
    return [
        GoStruct(
            Node=info.node,
            CheckID=info.check.id,
            Name=info.check.name,
            Status=info.check.status,
            Notes=info.check.notes,
            Output=info.check.output,
            ServiceID=info.check.service_id,
            ServiceName=info.service_name,
            ServiceTags=list(info.service_tags),
            Type=info.check.type,
            CreateIndex=info.create_index,
            ModifyIndex=info.modify_index,
        )
        for info in checks
    ]


def _pair(pair: KvPair, prefix: str) -> GoStruct:
    return GoStruct(
        Path=pair.key,
        Key=pair.key.removeprefix(prefix).lstrip("/"),
        Value=to_text(pair.value),
        CreateIndex=pair.create_index,
        ModifyIndex=pair.modify_index,
        LockIndex=pair.lock_index,
        Flags=pair.flags,
        Session=pair.session,
    )
