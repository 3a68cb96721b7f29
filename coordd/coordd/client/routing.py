"""Decides which cluster a client asks, when some prefixes have a cluster of their own. No I/O.

    homes = KeyHomes()
    homes.way(Read(KvGet("metrics/a"))).group  -> None     ask the first cluster: no other is known
    homes.learn(…)                                         its answer to `ListGroups`
    homes.way(Read(KvGet("metrics/a"))).group  -> the group metrics, with its servers

**Indexes.** Each cluster counts its own log, so an index of one means nothing in another. A client
must not wait in the group for changes after an index of the first cluster: it could miss one. So the
index of a result tells where it comes from: that of group number 2 is `2 * INDEXES` higher than in
the group. A read that waits for a change after an index of another cluster is answered at once.

**Lists** of keys that live in several clusters are put together from their pages. With the prefix
`metrics/` in a group, a list of all keys has three parts:

    after=""              first cluster, before "metrics/"       ends with the mark "\\0metrics/"
    after="\\0metrics/"    group, from "metrics/" to "metrics0"   ends with the mark "\\0metrics0"
    after="\\0metrics0"    first cluster, from "metrics0" on
"""

from collections.abc import Mapping
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from coordd.errors import MovedError, RequestError
from coordd.messages.client import Body, Read, ReadResult, ReplyBody, View, Write, Written
from coordd.messages.codec import asked_remote
from coordd.messages.command import Command, Failure, command_decoder
from coordd.messages.datacenter import Elsewhere
from coordd.messages.entry import UNREADABLE
from coordd.messages.groups import GroupInfo, Groups
from coordd.messages.keyspace import ListKvEvents, prefix_end
from coordd.messages.query import Keys, KvList, KvPairs, Query
from coordd.messages.shard_map import Homes
from coordd.types import Index

R = TypeVar("R")

INDEXES = 1 << 48
"""More than a cluster ever has. Those of all groups together still fit into JavaScript's numbers."""
_FROM = "\0"
"""Begins the mark of a page that begins at a text. Other marks are keys, which have no NUL."""


class Way(NamedTuple):
    group: GroupInfo | None
    """The cluster to ask, or None for the first one."""
    body: Body
    """The request as that cluster understands it."""
    following: str = ""
    """For a page of a list: the mark of the next page if that cluster has no more keys."""

    def seen(self, result: R) -> R:
        """Return the result as the caller sees it."""
        if self.following and isinstance(result, ReadResult) and isinstance(result.value, Keys | KvPairs):
            result = replace(result, value=replace(result.value, next=result.value.next or self.following))
        return result if self.group is None else seen_from_outside(result, self.group.number)


class KeyHomes:
    """Where keys live, as far as the first cluster has told this client."""

    def __init__(self) -> None:
        self.groups: Mapping[str, GroupInfo] = {}
        """The groups by name. Without any, all requests go to the first cluster."""
        self.index: Index = 0
        """A state of the first cluster with a lower index may still have keys that have moved."""
        self._homes = Homes(())
        self._prefixes: list[str] = []
        """Those that live in groups, in order."""

    def learn(self, groups: Groups, index: Index) -> None:
        self.groups = {one.name: one for one in groups.groups}
        self._homes = Homes((one.prefix, one.cluster) for one in groups.homes)
        self._prefixes = sorted(one.prefix for one in groups.homes if one.cluster in self.groups)
        self.index = index

    def way(self, body: Body) -> Way:
        """Return the way of a request. `Way.body` is the same object if it simply goes to the first
        cluster. Raises: ConflictError if it touches keys of several clusters, MovedError if the
        keys live in a cluster to which no way is known."""
        if isinstance(body, Elsewhere):
            return self._by_name(body)
        following = ""
        if isinstance(body, Read) and isinstance(body.query, KvList) and not body.index:
            body, following = self._page(body, body.query)
        asked = _about(body)
        cluster = "" if asked is None else self._homes.of(asked)
        if not cluster:
            return Way(None, _with_index_of(body, 0), following)
        if (group := self.groups.get(cluster)) is None:
            raise MovedError(f"these keys live in {cluster[:64]!a}: ask the servers of that cluster")
        return Way(group, _with_index_of(body, group.number), following)

    def _by_name(self, body: Elsewhere) -> Way:
        group, asked = self.groups.get(body.datacenter), asked_remote(body)
        return Way(None, body) if group is None or asked is None else Way(group, asked)

    def _page(self, body: Read, query: KvList) -> tuple[Read, str]:
        """Limit a page to keys of one cluster, if the whole list has those of several. Returns the
        mark of the next page, too."""
        inside = [one for one in self._prefixes if one.startswith(query.prefix) and one != query.prefix]
        if not inside or query.after is None or query.part is not None or query.only_index:
            return body, ""
        behind = query.after[1:] if query.after.startswith(_FROM) else f"{query.after}\0" if query.after else ""
        first, last = max(query.prefix, behind), prefix_end(query.prefix)
        borders = sorted({*inside, *filter(None, map(prefix_end, inside))})
        end = next((one for one in borders if one > first and one != last), "")
        part = replace(query, after="", part=(first, end))
        return replace(body, query=part), _FROM + end if end else ""


def next_part(body: Body, result: ReplyBody | RequestError) -> Body | None:
    """Return the request for the next part of a list, if this page has nothing and another cluster
    may have more."""
    if not isinstance(result, ReadResult) or not isinstance(body, Read) or not isinstance(body.query, KvList):
        return None
    match result.value:
        case Keys(keys=(), next=mark) | KvPairs(pairs=(), next=mark) if mark.startswith(_FROM):
            return replace(body, query=replace(body.query, after=mark))
    return None


def _about(body: Body) -> Command | Query | None:
    """Return what a request wants to know or to change, or None if it has to do with no key."""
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
    """Return whether a cluster has refused a request because the keys live elsewhere. The request
    had no effect, and never will."""
    if isinstance(result, Written):
        return isinstance(result.result, Failure) and result.result.code == MovedError.code
    return isinstance(result, MovedError)


def _with_index_of(body: Body, number: int) -> Body:
    """Return a request as the group with this number understands it: with an index of its own."""
    if not isinstance(body, Read) or not body.index:
        return body
    cluster, index = divmod(body.index, INDEXES)
    if cluster == number or (not cluster and isinstance(body.query, ListKvEvents)):  # that has a revision, too
        return replace(body, index=index)
    return replace(body, index=0, wait_ms=0)


def seen_from_outside(result: R, number: int) -> R:
    """Return a result of the group with this number with an index that tells where it comes from."""
    first = number * INDEXES
    match result:
        case ReadResult():
            return replace(result, index=first + result.index)
        case View():
            previous, changed = (first + index if index else 0 for index in (result.previous, result.changed))
            return replace(result, index=first + result.index, previous=previous, changed=changed)
    return result


def cluster_of(index: Index) -> int:
    """Return the number of the group that has given this index, or 0 for the first cluster."""
    return index // INDEXES
