"""Combine queries into few subscriptions, and divide their results again. No I/O.

    KvGet("app/user"), KvGet("app/password"), KvList("lb/")   ->  one ReadTransaction
    KvList("lb/"), KvGet("lb/port")                           ->  KvList("lb/")
    ServiceHealth of 5,000 services                           ->  about 16 ListServices(health_of=…)

The query that is sent is the *source* of the queries that it answers. Keys with one source are from
one state. A batch that the cluster refuses, because it is too large or spans Raft groups, is halved
until its parts are accepted. The last resort is the single query, with that query's own error.
"""

import zlib
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, TypeAlias

from coordd import limits
from coordd.messages import query as q
from coordd.messages.command import Look, Step
from coordd.messages.query import Query, QueryResult
from coordd_cli.watching.remote import AnyQuery, RemoteQuery

MAX_SINGLE_SERVICES = 32
"""Up to this many services have a subscription each, for which the servers send only the changes."""

KeyQuery: TypeAlias = q.KvGet | q.KvList
SubscriptionPlan: TypeAlias = dict[AnyQuery, tuple[AnyQuery, ...]]
"""The sources, each with the queries that it answers."""


def local_part(query: AnyQuery) -> AnyQuery:
    return query.query if isinstance(query, RemoteQuery) else query


def datacenter_of(query: AnyQuery) -> str:
    """Return the name of a remote datacenter, or "" for the local one."""
    return getattr(query, "datacenter", "")


def in_datacenter(datacenter: str, query: Query) -> Query | RemoteQuery:
    return RemoteQuery(datacenter, query) if datacenter else query


def reads_keys(query: AnyQuery) -> bool:
    return isinstance(local_part(query), q.KvGet | q.KvList)


def is_batch(source: AnyQuery) -> bool:
    query = local_part(source)
    return isinstance(query, q.ReadTransaction) or (isinstance(query, q.ListServices) and bool(query.health_of))


class _Cover(NamedTuple):
    """A key or prefix, and all queries within it."""

    outer: KeyQuery
    queries: list[KeyQuery]


def _name(query: KeyQuery) -> str:
    return query.key if isinstance(query, q.KvGet) else query.prefix


def _covers(queries: Iterable[KeyQuery]) -> list[_Cover]:
    covers: list[_Cover] = []
    for query in sorted(queries, key=lambda query: (_name(query), isinstance(query, q.KvGet))):
        if covers and isinstance(outer := covers[-1].outer, q.KvList) and _name(query).startswith(outer.prefix):
            covers[-1].queries.append(query)
        else:
            covers.append(_Cover(query, [query]))
    return covers


def _step(query: KeyQuery) -> Step:
    return Step(look=Look("key", _name(query), prefix=isinstance(query, q.KvList), optional=True))


class Planner:
    """Chooses sources, and remembers which batches the cluster has refused."""

    def __init__(self) -> None:
        self._refused: set[AnyQuery] = set()
        self._still_refused: set[AnyQuery] = set()

    def refuse(self, source: AnyQuery) -> None:
        self._refused.add(source)

    def accepts(self, source: AnyQuery, value: QueryResult) -> bool:
        """Return whether a source's result answers its queries. If not, the next plan avoids it."""
        if isinstance(value, q.Transacted) and value.errors:
            self.refuse(source)
            return False
        return True

    def plan(self, queries: Iterable[AnyQuery]) -> SubscriptionPlan:
        """Return the sources for these queries. Those for keys come first."""
        keys: dict[str, list[KeyQuery]] = {}
        services: dict[str, list[str]] = {}
        others: SubscriptionPlan = {}
        for query in queries:
            if isinstance(local := local_part(query), q.KvGet | q.KvList):
                keys.setdefault(datacenter_of(query), []).append(local)
            elif isinstance(local, q.ServiceHealth):
                services.setdefault(datacenter_of(query), []).append(local.service)
            else:
                others[query] = (query,)
        plan: SubscriptionPlan = {}
        for datacenter, of_keys in sorted(keys.items()):
            plan.update(self._key_sources(datacenter, _covers(of_keys)))
        plan.update(sorted(others.items(), key=repr))
        for datacenter, names in sorted(services.items()):
            if len(names) <= MAX_SINGLE_SERVICES:
                plan.update(_single_service(datacenter, name) for name in sorted(names))
            else:
                distinct = set({name.lower(): name for name in sorted(names)}.values())
                plan.update(self._service_sources(datacenter, sorted(distinct), 0))
                # A batch answers only one spelling of a name.
                plan.update(_single_service(datacenter, name) for name in sorted(set(names) - distinct))
        self._refused, self._still_refused = self._still_refused, set()
        return plan

    def _is_refused(self, source: AnyQuery) -> bool:
        if source in self._refused:
            self._still_refused.add(source)
        return source in self._refused

    def _key_sources(self, datacenter: str, covers: list[_Cover]) -> Iterator[tuple[AnyQuery, tuple[AnyQuery, ...]]]:
        """Halve the keys in their order, which soon separates those of different Raft groups."""
        if len(covers) <= limits.TRANSACTION_STEPS.size:
            steps = tuple(_step(cover.outer) for cover in covers)
            source = in_datacenter(datacenter, q.ReadTransaction(steps) if covers[1:] else covers[0].outer)
            if not self._is_refused(source):
                yield source, tuple(in_datacenter(datacenter, query) for cover in covers for query in cover.queries)
                return
        yield from self._key_sources(datacenter, covers[: len(covers) // 2])
        yield from self._key_sources(datacenter, covers[len(covers) // 2 :])

    def _service_sources(
        self, datacenter: str, names: list[str], bit: int
    ) -> Iterator[tuple[AnyQuery, tuple[AnyQuery, ...]]]:
        """Halve the services by a hash, so that a new service changes only one batch."""
        if len(names) < 2 or bit == 32:
            yield from (_single_service(datacenter, name) for name in names)
            return
        source = in_datacenter(datacenter, q.ListServices(health_of=tuple(names)))
        if len(names) <= limits.QUERY_SERVICES.size and not self._is_refused(source):
            yield source, tuple(in_datacenter(datacenter, q.ServiceHealth(name)) for name in names)
            return
        for side in (0, 1):
            half = [name for name in names if zlib.crc32(name.encode(errors="replace")) >> bit & 1 == side]
            yield from self._service_sources(datacenter, half, bit + 1)


def _single_service(datacenter: str, name: str) -> tuple[AnyQuery, tuple[AnyQuery, ...]]:
    query = in_datacenter(datacenter, q.ServiceHealth(name))
    return query, (query,)


def divide(source: AnyQuery, queries: Sequence[AnyQuery], value: QueryResult) -> dict[AnyQuery, QueryResult]:
    """Return the result of each query, given the result of their source."""
    if tuple(queries) == (source,):
        return {source: value}
    if isinstance(value, q.ServiceNames):
        return dict(zip(queries, value.health or (), strict=True))
    assert isinstance(value, q.KvPairs | q.Transacted)
    pairs = value.pairs if isinstance(value, q.KvPairs) else [pair for _, pair in value.keys]
    by_key = sorted((pair.key, position) for position, pair in enumerate(pairs))

    def matching(query: AnyQuery) -> q.KvPairs:
        name = _name(query)  # type: ignore[arg-type]  # a source of keys answers only queries for keys
        end = start = bisect_left(by_key, (name, 0))
        fits = str.startswith if isinstance(query, q.KvList) else str.__eq__
        while end < len(by_key) and fits(by_key[end][0], name):
            end += 1
        return q.KvPairs(tuple(pairs[position] for position in sorted(position for _, position in by_key[start:end])))

    return {query: matching(local_part(query)) for query in queries}
