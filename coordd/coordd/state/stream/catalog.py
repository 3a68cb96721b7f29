"""Feeds for the instances of a service and for the list of nodes. They find changes in the
changelog, under the query's topic."""

from abc import ABC, abstractmethod
from collections.abc import Iterable

import msgspec

from coordd.access.authorizer import Authorizer
from coordd.messages.query import Health, HealthEntry, ListNodes, NodeInfo, Nodes, QueryResult, ServiceHealth
from coordd.messages.stream import SEPARATOR, has_deltas
from coordd.state import views
from coordd.state.access import visible
from coordd.state.file.indexes import OWNER
from coordd.state.rows import Rows
from coordd.state.stream import refresh
from coordd.state.stream.changelog import Position
from coordd.state.stream.feed import Changes, Page
from coordd.state.topics import fold
from coordd.types import Index

MAX_ENTRIES, MAX_ROWS, MAX_BYTES = 128, 384, 256 * 1024
"""A page or a chunk of changes ends when it has reached one of these limits. An instance takes a row
for itself, its node and each check, and `MAX_ROWS` take about half of the query budget."""
MAX_TOUCHES = 1_024
"""A chunk of changes also ends after this many touches, including those that the token may not see."""

_encode = msgspec.msgpack.Encoder().encode


class _CatalogFeed[Q: (ServiceHealth, ListNodes), E](ABC):
    @abstractmethod
    def _keys(self, rows: Rows, query: Q, authorizer: Authorizer, cursor: str) -> list[str]:
        """Return the keys of the next `MAX_ENTRIES` entries. Some of them may be hidden."""

    @abstractmethod
    def _visible_key(self, query: Q, authorizer: Authorizer, touched: str) -> str:
        """Return the key of a touched entry, or "" if the token may not know of it."""

    @abstractmethod
    def _entry(self, rows: Rows, query: Q, authorizer: Authorizer, key: str) -> E | None:
        """Return an entry, or None if it is not in the query's result for this token."""

    @abstractmethod
    def _result(self, entries: Iterable[E]) -> QueryResult:
        """Return these entries in the type of the query's result."""

    def accepts(self, query: Q) -> bool:
        return has_deltas(query)

    def version(self, rows: Rows, query: Q) -> Index:
        return rows.topic_index(refresh.topic(query))

    def page(self, rows: Rows, query: Q, authorizer: Authorizer, cursor: str) -> Page:
        position = Position(max(self.version(rows, query), refresh.floor(rows, refresh.topic(query))))
        keys = self._keys(rows, query, authorizer, cursor)
        entries, size, row_count = [], 0, 0
        for key in keys:
            if (entry := self._entry(rows, query, authorizer, key)) is not None:
                entries.append(entry)
                size += len(_encode(entry))
                row_count += _row_count(entry)
            if size >= MAX_BYTES or row_count >= MAX_ROWS:
                return Page(self._result(entries), key, position, size)
        return Page(self._result(entries), keys[-1] if len(keys) == MAX_ENTRIES else "", position, size)

    def changes(self, rows: Rows, query: Q, authorizer: Authorizer, position: Position) -> Changes | None:
        floor = refresh.floor(rows, refresh.topic(query))
        complete = position.index - 1 if position.key else position.index
        if complete < min(floor, self.version(rows, query)):
            return None
        entries: dict[str, E | None] = {}
        changed = size = row_count = 0
        more = False
        for number, touch in enumerate(rows.changelog.after(refresh.topic(query), position)):
            rows.meter.spend(refresh.TOUCH_COST)
            key = self._visible_key(query, authorizer, touch.key)
            is_full = len(entries) == MAX_ENTRIES or size >= MAX_BYTES or row_count >= MAX_ROWS
            if more := number == MAX_TOUCHES or (is_full and bool(key)):
                break
            if key:
                entry = entries[key] = self._entry(rows, query, authorizer, key)
                size += len(_encode(key if entry is None else entry))
                row_count += _row_count(entry)
                changed = touch.index
            position = touch
        value = self._result(entry for entry in entries.values() if entry is not None)
        removed = tuple(key for key, entry in entries.items() if entry is None)
        return Changes(value, removed, changed, position if more else Position(max(position.index, floor)), more, size)


def _row_count(entry: object) -> int:
    return 2 + len(entry.checks) if isinstance(entry, HealthEntry) else 1


class InstanceFeed(_CatalogFeed[ServiceHealth, HealthEntry]):
    """A touch names the node, the instance and its service, which decide who may know of it."""

    def _keys(self, rows: Rows, query: ServiceHealth, authorizer: Authorizer, cursor: str) -> list[str]:
        if not (query.service and authorizer.sees("", query.service)):
            return []
        if query.mesh:
            source = visible.Sql("service_details WHERE mesh_for = ? COLLATE NOCASE", (query.service,))
        else:
            source = visible.instances(authorizer, service=query.service)
        node, _, instance = cursor.partition(SEPARATOR)
        sql = f"SELECT node, id FROM {source.text} AND (node, id) > (?, ?) ORDER BY node, id LIMIT ?"  # noqa: S608
        return [SEPARATOR.join(key) for key in rows.look(sql, (*source.values, node, instance, MAX_ENTRIES))]

    def _visible_key(self, query: ServiceHealth, authorizer: Authorizer, touched: str) -> str:
        node, instance, service = touched.split(SEPARATOR)
        is_visible = authorizer.sees(node, service) and authorizer.sees("", query.service)
        return f"{node}{SEPARATOR}{instance}" if is_visible else ""

    def _entry(self, rows: Rows, query: ServiceHealth, authorizer: Authorizer, key: str) -> HealthEntry | None:
        node, instance = key.split(SEPARATOR)
        row = rows.services.get(node, instance)
        if row is None or not authorizer.sees(node, row.name):
            return None
        service = views.service(rows, row)
        if fold(service.mesh_for if query.mesh else row.name) != fold(query.service):
            return None
        checks = rows.checks.select(f"WHERE {OWNER} IN (?, ?) ORDER BY id", (f"{node}\0", f"{node}\0{instance}"))
        shown = tuple(views.check(rows, check, row if check.service_id else None) for check in checks)
        return HealthEntry(views.node(rows, rows.nodes.need(node)), service, shown)

    def _result(self, entries: Iterable[HealthEntry]) -> QueryResult:
        return Health(tuple(entries))


class NodeFeed(_CatalogFeed[ListNodes, NodeInfo]):
    def _keys(self, rows: Rows, query: ListNodes, authorizer: Authorizer, cursor: str) -> list[str]:
        readable = visible.where(authorizer, "node", "nodes", "node", "node")
        tail = f"WHERE {readable.text} AND node > ? ORDER BY node LIMIT ?"
        return [str(node) for node in rows.nodes.column("node", tail, (*readable.values, cursor, MAX_ENTRIES))]

    def _visible_key(self, query: ListNodes, authorizer: Authorizer, touched: str) -> str:
        return touched if authorizer.sees(touched) else ""

    def _entry(self, rows: Rows, query: ListNodes, authorizer: Authorizer, key: str) -> NodeInfo | None:
        row = rows.nodes.get(key)
        return views.node(rows, row) if row is not None and authorizer.sees(key) else None

    def _result(self, entries: Iterable[NodeInfo]) -> QueryResult:
        return Nodes(tuple(entries))
