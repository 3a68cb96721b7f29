"""Routes requests by the shard map, when some prefixes are owned by Raft groups. No I/O.

    router = KeyRouter()
    router.route(Read(KvGet("metrics/a"))).group  -> None     the root cluster: no group is known
    router.learn(…)                                           the reply to `ListGroups`
    router.route(Read(KvGet("metrics/a"))).group  -> the group metrics, with its servers

**Indexes.** Each cluster has its own log, so a blocking query with another cluster's index could
miss a change. The index of a result therefore encodes its origin: results from group number 2 are
offset by `2 * INDEXES`. A blocking query with another cluster's index returns immediately.

**Lists** that span clusters go to the root's leader, which returns a snapshot in one piece. A stale
list is assembled from pages instead. So is one that the leader refuses because it is too large.
With the prefix `metrics/` in a group, a list of all keys has three parts:

    after=""              root cluster, before "metrics/"        next cursor "\\0metrics/"
    after="\\0metrics/"    group, from "metrics/" to "metrics0"   next cursor "\\0metrics0"
    after="\\0metrics0"    root cluster, from "metrics0" on
"""

from collections.abc import Mapping
from typing import NamedTuple, cast

from msgspec.structs import replace

from coordd.errors import ConflictError, InvalidError, MovedError, RequestError
from coordd.messages.client import Body, Read, ReadResult, ReplyBody, View, Write, Written
from coordd.messages.codec import unwrap_forwarded
from coordd.messages.command import Command, Failure, command_decoder
from coordd.messages.datacenter import Elsewhere
from coordd.messages.entry import UNREADABLE
from coordd.messages.groups import GroupInfo, Groups
from coordd.messages.keyspace import ListKvEvents, prefix_end
from coordd.messages.query import Keys, KvList, KvPairs, Query
from coordd.messages.shard_map import ShardMap, advice_for, may_span
from coordd.types import Index

INDEXES = 1 << 48
"""The index offset per group: more than any log reaches, yet all indexes still fit in a JavaScript
number."""
_FROM = "\0"
"""Prefix of a cursor that is an inclusive lower bound. Other cursors are keys, which contain no
NUL."""
NO_SNAPSHOT = _FROM
"""The first cursor for a caller that browses a list page by page. It precedes every key. Unlike "",
it does not make a list across clusters a snapshot, which could fail while keys change."""


class Route(NamedTuple):
    group: GroupInfo | None
    """The target group, or None for the root cluster."""
    body: Body
    """The request as that cluster understands it."""
    following: str = ""
    """For a page of a list: the next cursor if that cluster has no more keys."""
    is_snapshot: bool = False
    """Whether the request for a first page was replaced by one for the whole list."""

    def seen[R](self, result: R) -> R:
        """Return the result as the caller sees it."""
        if self.is_snapshot and (fallback := _instead_of_snapshot(self.body, result)) is not None:
            return cast(R, fallback)
        if self.following and isinstance(result, ReadResult) and isinstance(result.value, Keys | KvPairs):
            result = replace(result, value=replace(result.value, next=result.value.next or self.following))
        return result if self.group is None else with_group_offset(result, self.group.number)


class KeyRouter:
    """The client's cached copy of the root cluster's shard map."""

    def __init__(self) -> None:
        self.groups: Mapping[str, GroupInfo] = {}
        """The groups by name. Without any, all requests go to the root cluster."""
        self.index: Index = 0
        """At a lower index, the root cluster may still have keys that have since moved."""
        self._shard_map = ShardMap(())
        self._prefixes: list[str] = []
        """The prefixes owned by groups, sorted."""

    def learn(self, groups: Groups, index: Index) -> None:
        self.groups = {entry.name: entry for entry in groups.groups}
        self._shard_map = ShardMap((owner.prefix, owner.cluster) for owner in groups.homes)
        self._prefixes = sorted(owner.prefix for owner in groups.homes if owner.cluster in self.groups)
        self.index = index

    def route(self, body: Body) -> Route:
        """Return the route of a request. `Route.body` is the same object if it goes unchanged to
        the root cluster. Raises: ConflictError if it spans clusters and is no transaction,
        MovedError if the owner of its keys is unknown."""
        if isinstance(body, Elsewhere):
            return self._by_name(body)
        following = ""
        if isinstance(body, Read) and isinstance(body.query, KvList) and not body.index:
            if self._needs_snapshot(body, body.query):
                whole = replace(body, query=replace(body.query, after=None))
                return Route(None, whole, is_snapshot=body.query.after is not None)
            body, following = self._page(body, body.query)
        if not (cluster := self._owner(body)):
            return Route(None, _with_index_of(body, 0), following)
        if (group := self.groups.get(cluster)) is None:
            raise MovedError(f"these keys belong to cluster {cluster[:64]!a}: connect to its servers")
        return Route(group, _with_index_of(body, group.number), following)

    def _owner(self, body: Body) -> str:
        if (operation := _operation_of(body)) is None:
            return ""
        try:
            return self._shard_map.of(operation, advice=advice_for(operation))
        except ConflictError, InvalidError:
            if self.groups and may_span(operation) and not (isinstance(body, Read) and body.index):
                return ""  # the root's leader coordinates it
            raise

    def _by_name(self, body: Elsewhere) -> Route:
        group, inner = self.groups.get(body.datacenter), unwrap_forwarded(body)
        return Route(None, body) if group is None or inner is None else Route(group, inner)

    def _inside(self, query: KvList) -> list[str]:
        """Return the prefixes of groups that make a list span clusters."""
        return [prefix for prefix in self._prefixes if prefix.startswith(query.prefix) and prefix != query.prefix]

    def _needs_snapshot(self, body: Read, query: KvList) -> bool:
        if body.consistency == "stale" or query.after or query.part is not None or query.only_index:
            return False
        return bool(self._inside(query))

    def _page(self, body: Read, query: KvList) -> tuple[Read, str]:
        """Restrict a page to one cluster's keys if the list spans several, and also return the next
        cursor."""
        inside = self._inside(query)
        if not inside or query.after is None or query.part is not None or query.only_index:
            return body, ""
        start = query.after[1:] if query.after.startswith(_FROM) else f"{query.after}\0" if query.after else ""
        first, last = max(query.prefix, start), prefix_end(query.prefix)
        borders = sorted({*inside, *filter(None, map(prefix_end, inside))})
        end = next((border for border in borders if border > first and border != last), "")
        part = replace(query, after="", part=(first, end))
        return replace(body, query=part), _FROM + end if end else ""


def _instead_of_snapshot(body: Body, result: object) -> ReadResult | None:
    """Return an empty page that leads to the parts of a list, if its snapshot was refused. A
    `consistent` list that is too large has no such fallback."""
    assert isinstance(body, Read)
    query = body.query
    assert isinstance(query, KvList)
    if isinstance(result, ConflictError) or (isinstance(result, InvalidError) and body.consistency != "consistent"):
        cursor = _FROM + query.prefix
        return ReadResult(0, Keys((), cursor) if query.keys_only or query.separator else KvPairs((), cursor))
    return None


def next_part(body: Body, result: ReplyBody | RequestError) -> Body | None:
    """Return the request for the next part of a list, if this page has nothing and another cluster
    may have more."""
    if not isinstance(result, ReadResult) or not isinstance(body, Read) or not isinstance(body.query, KvList):
        return None
    match result.value:
        case Keys(keys=(), next=mark) | KvPairs(pairs=(), next=mark) if mark.startswith(_FROM):
            return replace(body, query=replace(body.query, after=mark))
    return None


def _operation_of(body: Body) -> Command | Query | None:
    """Return a request's command or query, or None if it has no bearing on keys."""
    if isinstance(body, Read):
        return body.query
    if not isinstance(body, Write):
        return None
    try:
        command: Command = command_decoder.decode(body.command)
    except UNREADABLE:  # a command of a later version, which an agent passes on
        return None
    return command


def is_moved(result: ReplyBody | RequestError) -> bool:
    """Return whether a request was rejected because another cluster owns its keys. It had no
    effect, and never will."""
    if type(result) is Written:
        return type(result.result) is Failure and result.result.code == MovedError.code
    return isinstance(result, MovedError)


def _with_index_of(body: Body, number: int) -> Body:
    """Translate a request's index for the group with this number."""
    if not isinstance(body, Read) or not body.index:
        return body
    cluster, index = divmod(body.index, INDEXES)
    if cluster == number or (not cluster and isinstance(body.query, ListKvEvents)):  # that has a revision, too
        return replace(body, index=index)
    return replace(body, index=0, wait_ms=0)


def with_group_offset[R](result: R, number: int) -> R:
    """Offset the indexes in a group's result so that they encode the group's number."""
    first = number * INDEXES
    match result:
        case ReadResult():
            return replace(result, index=first + result.index)
        case View():
            previous, changed = (first + index if index else 0 for index in (result.previous, result.changed))
            gaps = tuple((first + low, first + high) for low, high in result.gaps)
            return replace(result, index=first + result.index, previous=previous, changed=changed, gaps=gaps)
    return result


def cluster_of(index: Index) -> int:
    """Return the number of the group that issued this index, or 0 for the root cluster."""
    return index // INDEXES
