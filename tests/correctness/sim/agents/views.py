"""The views that readers follow, and the oracle that knows when each of their values was current.

A view is a query with a token. Its value is reduced to what all APIs show alike, such as the nodes
and ports of a service's instances. The oracle evaluates each view on every state that a server
reaches, so a reader that shows anything else shows a state that never existed.
"""

import math
import re
from bisect import bisect_left
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.errors import DeniedError
from coordd.messages.groups import ListGroups
from coordd.messages.keyspace import GetHistory, ListKvEvents
from coordd.messages.query import KvList, ListChecks, ListNodes, ListServices, Query, ServiceHealth
from coordd.state.machine import Machine
from coordd.types import Index

REFUSED = "refused"
"""The value of a view that can't be read: for lack of permission, or because etcd's API is off for
its keys."""
ETCD_PREFIX, ETCD_END = "etcd/", "etcd0"
_SERVER = re.compile(r"s\d+$")


@dataclass(frozen=True)
class Subject:
    """A query, and how to reduce its result. `path` and `from_json` do the same for the HTTP API."""

    name: str
    query: Query
    from_result: Callable[[Any], Hashable]
    path: str = ""
    from_json: Callable[[Any], Hashable] = tuple


def _instances(service: str) -> Subject:
    return Subject(
        f"instances of {service}",
        ServiceHealth(service),
        lambda health: frozenset(
            (entry.node.node, entry.service.service.port, *sorted(info.check.status for info in entry.checks))
            for entry in health.entries
        ),
        f"/v1/health/service/{service}?",
        lambda entries: frozenset(
            (entry["Node"]["Node"], entry["Service"]["Port"], *sorted(check["Status"] for check in entry["Checks"]))
            for entry in entries
        ),
    )


def _records(service: str, tag: str) -> Subject:
    return Subject(
        f"{tag}.{service}.service.coord",
        ServiceHealth(service),
        lambda health: frozenset(
            (entry.node.node, entry.service.service.port)
            for entry in health.entries
            if tag in entry.service.service.tags and all(info.check.status != "critical" for info in entry.checks)
        ),
    )


WEB, API, CANARY = _instances("web"), _instances("api"), _instances("canary")
NODES = Subject(
    "nodes",
    ListNodes(),
    lambda result: frozenset(node.node for node in result.nodes),
    "/v1/catalog/nodes?",
    lambda nodes: frozenset(node["Node"] for node in nodes),
)
SERVICES = Subject(
    "services",
    ListServices(),
    lambda result: frozenset((name, *sorted(tags)) for name, tags in result.services),
    "/v1/catalog/services?",
    lambda services: frozenset((name, *sorted(tags)) for name, tags in services.items() if name != "consul"),
)
CRITICAL = Subject(
    "critical checks",
    ListChecks(status="critical"),
    lambda result: frozenset((info.node, info.check.id) for info in result.checks),
    "/v1/health/state/critical?",
    # The agent adds a check for each failed server, which is not in the state.
    lambda checks: frozenset((check["Node"], check["CheckID"]) for check in checks if not _SERVER.match(check["Node"])),
)
KEYS = Subject(
    "keys", KvList("app/", keys_only=True), lambda result: frozenset(result.keys), "/v1/kv/app/?keys&", frozenset
)
ETCD_KEYS = Subject(
    "etcd's keys", KvList(ETCD_PREFIX), lambda result: frozenset((pair.key, pair.value) for pair in result.pairs)
)
DNS_SUBJECTS = (_records("web", "canary"), _records("api", "v1"))


@dataclass(eq=False)
class View:
    subject: Subject
    token: str
    value: Hashable = None
    """The value in the newest state."""
    replaced_at: dict[Hashable, float] = field(default_factory=dict)
    """When each earlier value last ceased to be current."""
    version: object = None
    """Changes whenever the value may have changed."""

    def __str__(self) -> str:
        return f"{self.subject.name} for {self.token}"

    def current_until(self, value: Hashable) -> float | None:
        """Return the last time at which this was the value, or None if it never was."""
        return math.inf if value == self.value else self.replaced_at.get(value)


class ViewOracle:
    def __init__(self, clock: Callable[[], float], on_change: Callable[[View], None]) -> None:
        self._clock = clock
        self._on_change = on_change
        self._views: dict[tuple[str, str], View] = {}
        self._indexes: list[Index] = []
        self._reached_at: list[float] = []
        """The indexes that were new to the cluster when a server reached them, and those times."""
        self._seen: set[Index] = set()

    def view(self, subject: Subject, token: str) -> View:
        return self._views.setdefault((subject.name, token), View(subject, token))

    def forget_indexes(self) -> None:
        """Prepare for a new cluster, whose indexes begin again."""
        self._indexes, self._reached_at, self._seen = [], [], set()
        for view in self._views.values():
            view.version = None

    def applied(self, machine: Machine) -> None:
        """Record a state that a server has reached."""
        if machine.applied in self._seen:
            return
        self._seen.add(machine.applied)
        position = bisect_left(self._indexes, machine.applied)
        if position == len(self._indexes):
            self._indexes.append(machine.applied)
            self._reached_at.append(self._clock())
            self._update(machine, trust_topics=len(self._indexes) % 8 != 0)
            return
        for view in self._views.values():  # a state that the leader has passed within one batch
            value = _evaluate(machine, view)
            view.replaced_at[value] = max(view.replaced_at.get(value, 0.0), self._reached_at[position])

    def _update(self, machine: Machine, *, trust_topics: bool) -> None:
        """Evaluate the views. Topics save most of that work, but they are under test too."""
        for view in self._views.values():
            version = machine.topic_index(machine.topics(view.subject.query)), _authorizer(machine, view.token)
            if trust_topics and version == view.version and view.subject is not ETCD_KEYS:
                continue
            view.version, value = version, _evaluate(machine, view)
            if value != view.value:
                view.replaced_at[view.value], view.value = self._clock(), value
                self._on_change(view)


def _authorizer(machine: Machine, token: str) -> Authorizer | None:
    if not machine.acl_enabled:
        return ALLOW_ALL
    resolved = machine.authorizer(token)
    return resolved[1] if resolved else None


def _evaluate(machine: Machine, view: View) -> Hashable:
    subject, authorizer = view.subject, _authorizer(machine, view.token)
    if authorizer is None or (subject is ETCD_KEYS and not _serves_etcd(machine)):
        return REFUSED
    try:
        for permission in machine.required(
            ListKvEvents(ETCD_PREFIX, ETCD_END) if subject is ETCD_KEYS else subject.query
        ):
            permission.require(authorizer)
    except DeniedError:
        return REFUSED
    return subject.from_result(machine.query(subject.query, authorizer).value)


def _serves_etcd(machine: Machine) -> bool:
    history: Any = machine.query(GetHistory(), ALLOW_ALL).value
    shard_map: Any = machine.query(ListGroups(), ALLOW_ALL).value
    return history.enabled and not any(owner.cluster for owner in shard_map.homes)
