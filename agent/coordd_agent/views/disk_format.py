"""The format of the disk cache, and the ages of its views. No I/O.

`Content` is large, and is written after changes. `Stamp` is small, and is written periodically. It
has newer ages for the views of one `Content`, and is ignored beside any other.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from coordd.messages.client import ServerInfo
from coordd.messages.prepared_query import OUTLINE, FindPreparedQuery, PreparedQueries, PreparedQueryInfo
from coordd.messages.query import (
    Catalog,
    CatalogEntry,
    CheckInfo,
    Coordinates,
    Health,
    HealthEntry,
    ListCoordinates,
    ListNodes,
    ListServices,
    NodeCatalog,
    Nodes,
    ServiceHealth,
    ServiceNames,
    TokenRules,
)
from coordd.messages.shapes import Wire
from coordd_agent.views.dns_pins import CachedView
from coordd_agent.views.remote import NO_PATH, AnyQuery, JoinedNames, JoinedServers, RemoteQuery, RemoteSelection
from coordd_agent.views.table import is_empty

UNKNOWN_AGE_S = 8 * 86_400.0
"""The time that counts as elapsed if no clock can measure it. It exceeds every `max_stale_ms`."""
_MAX_AGE_S = 1e10
_EMPTY_DIVISOR = 16


class Moment(msgspec.Struct, frozen=True):
    """A point in time, by the wall clock and by the clock of one boot, which never steps."""

    wall: float
    boot: str = ""
    """Identifies the boot, or "" if it is unknown."""
    clock: float = 0.0

    def seconds_since(self, earlier: Moment) -> float:
        if self.boot and self.boot == earlier.boot and self.clock >= earlier.clock:
            return self.clock - earlier.clock
        return self.wall - earlier.wall if self.wall >= earlier.wall else UNKNOWN_AGE_S


class Ages(msgspec.Struct, frozen=True):
    at: Moment
    ages_ms: tuple[Annotated[int, msgspec.Meta(ge=0, le=2**53)], ...]
    """One for each of `Content.views`, and then of `Content.more_views`."""

    @classmethod
    def of(cls, times: Iterable[float], now: Moment) -> Ages:
        """Convert each view's `current_at`, rounding its age up."""
        clock = now.clock
        return cls(now, tuple([math.ceil((clock - at) * 1000) if at < clock else 0 for at in times]))


class Stamp(msgspec.Struct, frozen=True):
    content_at: Moment
    """Identifies the content, by its `ages.at`."""
    ages: Ages


class Content(msgspec.Struct, frozen=True):
    at: float
    """Only in an old file without `ages`: the wall-clock time at which the oldest view was current."""
    enabled: bool | None
    token: str
    """Hash of the token that the views were made for."""
    rules: dict[str, TokenRules] = {}
    """What the agent's own tokens may do, by their hashes."""
    cluster: str = ""
    held: bool = False
    """Whether the catalog has accepted the node as this agent's."""
    large_rules: dict[str, TokenRules] = {}
    """Only in files up to 0.9: more `rules`."""
    ages: Ages | None = None
    views: tuple[msgspec.Raw, ...] = ()
    more_views: tuple[msgspec.Raw, ...] = ()
    """Only in files up to 0.9: more `views`."""
    has_datacenters: bool | None = None
    """As in `Federation`."""


class _Datacenters(Wire, frozen=True, tag="datacenters"):
    """Stands for `JoinedNames`, or for its result."""

    names: tuple[str, ...] = ()


class _Servers(Wire, frozen=True, tag="servers"):
    """Stands for `JoinedServers`, or for its result."""

    servers: tuple[ServerInfo, ...] = ()


class _Selection(Wire, frozen=True, tag="selection"):
    """Stands for `RemoteSelection`."""

    query: ServiceHealth


_CatalogQuery: TypeAlias = ServiceHealth | NodeCatalog | ListServices | ListNodes
_Query: TypeAlias = _CatalogQuery | FindPreparedQuery | ListCoordinates
_Result: TypeAlias = Health | Catalog | ServiceNames | Nodes | PreparedQueries | Coordinates


class _View(msgspec.Struct, frozen=True, omit_defaults=True):
    query: _Query | _Datacenters | _Servers | _Selection
    value: _Result | _Datacenters | _Servers | None
    """None stands for `NO_PATH`."""
    datacenter: str = ""
    denied: bool = False
    index: int = 0
    """The view's index in `Content.cluster`, or 0 if it is unknown."""


_view_decoder = msgspec.json.Decoder(_View)


class Encoded(NamedTuple):
    content: bytes
    views: list[CachedView]
    """The views that fit, in the order of their ages."""
    skipped_bytes: int


def encode(head: Content, views: Sequence[CachedView], now: Moment, max_bytes: int) -> Encoded:
    """Add the views to `head`, one by one, so that other threads can run in between.

    A view that exceeds `max_bytes` is skipped, so that one large service does not displace all
    others. Any DNS client can make up names, which must not displace services and nodes: these come
    first, and empty results have a limit of their own, because many answers need one.
    """
    included: list[CachedView] = []
    raw_views: list[msgspec.Raw] = []
    free_if_empty, skipped_bytes = {False: max_bytes, True: max_bytes // _EMPTY_DIVISOR}, 0
    for view in sorted(views, key=lambda view: not _has_priority(view)):
        if (saved := _to_saved(view)) is None:
            continue
        index = view.view_index if view.cluster_id in ("", head.cluster) else 0
        encoded = msgspec.json.encode(replace(saved, index=index))
        if len(encoded) <= free_if_empty[empty := is_empty(view.value)]:
            free_if_empty[empty] -= len(encoded)
            included.append(view)
            raw_views.append(msgspec.Raw(encoded))
        else:
            skipped_bytes += len(encoded)
    content = replace(head, ages=Ages.of((view.current_at for view in included), now), views=tuple(raw_views))
    return Encoded(msgspec.json.encode(content), included, skipped_bytes)


def decode_views(content: Content, stamp: Stamp | None, now: Moment) -> Iterator[CachedView]:
    """Yield the views, with times of the current boot. A view that can't be decoded is skipped."""
    encoded = content.views + content.more_views
    ages = content.ages or Ages(Moment(content.at), (0,) * len(encoded))
    if stamp is not None and stamp.content_at == ages.at and len(stamp.ages.ages_ms) == len(encoded):
        ages = stamp.ages
    elapsed_s = now.seconds_since(ages.at)
    for raw, age_ms in zip(encoded, ages.ages_ms, strict=False):
        try:
            saved = _view_decoder.decode(raw)
        except msgspec.MsgspecError, UnicodeDecodeError:
            continue
        query, value = _from_saved(saved)
        current_at = now.clock - min(elapsed_s + age_ms / 1000, _MAX_AGE_S)
        yield CachedView(query, value, current_at, saved.denied, 0, saved.index, content.cluster)  # type: ignore[arg-type]  # the cache takes any value


def _has_priority(view: CachedView) -> bool:
    is_prepared = isinstance(view.query, ServiceHealth) and view.query.prepared
    return isinstance(view.query, _CatalogQuery) and not is_prepared and not is_empty(view.value)


def _to_saved(view: CachedView) -> _View | None:
    """Convert a view. Return None for an unknown kind, which may contain secrets."""
    query: object = view.query
    value: object = view.value
    datacenter = ""
    if isinstance(view.query, RemoteQuery):
        query, datacenter = view.query.query, view.query.datacenter
    if isinstance(query, JoinedNames) and isinstance(value, tuple):
        return _View(_Datacenters(), _Datacenters(value), "", view.is_denied)
    if isinstance(query, JoinedServers) and isinstance(value, tuple):
        return _View(_Servers(), _Servers(value), query.datacenter, view.is_denied)
    if isinstance(view.query, RemoteSelection) and isinstance(query, ServiceHealth):
        query = _Selection(query)
    if isinstance(query, _Query | _Selection) and (isinstance(value, _Result) or value == NO_PATH):
        return _View(query, for_dns(value) if isinstance(value, _Result) else None, datacenter, view.is_denied)
    return None


def _from_saved(saved: _View) -> tuple[AnyQuery, object]:
    query, value = saved.query, saved.value
    if isinstance(query, _Datacenters):
        return JoinedNames(), value.names if isinstance(value, _Datacenters) else ()
    if isinstance(query, _Servers):
        return JoinedServers(saved.datacenter), value.servers if isinstance(value, _Servers) else ()
    result = NO_PATH if value is None else value
    if isinstance(query, _Selection):
        return RemoteSelection(saved.datacenter, query.query), result
    return RemoteQuery(saved.datacenter, query) if saved.datacenter else query, result


def for_dns(value: _Result) -> _Result:
    """Leave out what DNS does not need, such as outputs of checks."""
    if isinstance(value, Catalog):
        return Catalog(tuple(CatalogEntry(entry.node, (), _node_checks(entry)) for entry in value.entries))
    if isinstance(value, Health):
        entries = (HealthEntry(entry.node, entry.service, tuple(map(_bare, entry.checks))) for entry in value.entries)
        return Health(tuple(entries), is_unselected=value.is_unselected)
    if isinstance(value, PreparedQueries):
        return PreparedQueries(tuple(map(_without_credentials, value.queries)))
    return value


def _node_checks(entry: CatalogEntry) -> tuple[CheckInfo, ...]:
    """Return the checks that decide whether a server on this node is healthy."""
    return tuple(_bare(info) for info in entry.checks if not info.check.service_id)


def _bare(info: CheckInfo) -> CheckInfo:
    return replace(info, check=replace(info.check, output="", notes=""), definition="")


def _without_credentials(info: PreparedQueryInfo) -> PreparedQueryInfo:
    """Remove the session's id and the token's accessor. DNS needs to know only whether there is a token."""
    return replace(info, query=replace(info.query, session="", token=info.query.token and OUTLINE))
