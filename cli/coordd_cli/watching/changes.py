"""Find out what has changed since `coordctl watch` last acted. Pure functions.

The cluster always sends whole results, and may combine several quick changes into one. So a result
is divided into items, each with an id, and compared with the items of the result before:

    before: web-1 passing, web-2 passing
    now:    web-1 critical, web-3 passing
    changes: web-1 changed, web-2 removed, web-3 added

`QUERIES` has the kinds of things that can be watched. `ITEMS` says how each result is divided.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal

import msgspec

from coordd.messages import query as q
from coordd.messages.drain import RECORD_TYPE
from coordd.messages.keyspace import KvEvent
from coordd.messages.query import Query, QueryResult
from coordd_cli.core.documents import (
    Document,
    check_document,
    instance_document,
    key_document,
    lock_document,
    node_document,
)

MAX_UNCONFIRMED_REMOVALS = 10_000
"""Limits the memory of a watch whose command keeps failing while items come and go."""


class ItemChange(msgspec.Struct, frozen=True):
    """What has happened to one item."""

    change: Literal["added", "changed", "removed"]
    id: str
    item: Document | None = None
    """The item as it is now, or None if it was removed."""


class Seen(msgspec.Struct, frozen=True):
    """The state that the last action saw, as stored in the `--state` file."""

    index: int = 0
    items: dict[str, str] = {}
    """Fingerprint of each item, by id."""
    cluster: str = ""
    """With `--changes`: the id of the cluster that the index belongs to."""
    unconfirmed: dict[str, str] = {}
    """The last change of each id that was passed to a later action, which has not succeeded."""


QUERIES: Mapping[str, Callable[[str], Query]] = {
    "kv": lambda name: q.KvList(name.removesuffix("*")) if name.endswith("*") or not name else q.KvGet(name),
    "service": lambda name: q.ServiceHealth(name) if name else q.ListServices(),
    "node": lambda name: q.NodeCatalog(name) if name else q.ListNodes(),
    "check": lambda name: q.ListChecks(service=name),
    "lock": q.ListLocks,
}
"""Makes the query for a name, by kind. The name "" stands for all."""

ITEMS: Mapping[type, Callable[[Any], dict[str, Document]]] = {
    q.KvPairs: lambda result: {pair.key: key_document(pair) for pair in result.pairs},
    q.Health: lambda result: {
        f"{entry.node.node}/{entry.service.service.id}": instance_document(entry) for entry in result.entries
    },
    q.ServiceNames: lambda result: {name: {"service": name, "tags": tags} for name, tags in result.services},
    q.Catalog: lambda result: {entry.node.node: _node_with_parts(entry) for entry in result.entries},
    q.Nodes: lambda result: {node.node: node_document(node) for node in result.nodes},
    q.Checks: lambda result: {f"{info.node}/{info.check.id}": check_document(info) for info in result.checks},
    q.Locks: lambda result: {lock.name: lock_document(lock) for lock in result.locks},
}


def items_of(result: QueryResult) -> dict[str, Document]:
    return ITEMS[type(result)](result)


def _node_with_parts(entry: q.CatalogEntry) -> Document:
    return node_document(entry.node) | {
        "services": [{"id": info.service.id, "service": info.service.name} for info in entry.services],
        "checks": [check_document(check) for check in entry.checks],
    }


def fingerprints(items: Mapping[str, Document]) -> dict[str, str]:
    """Return a digest of each item, excluding check output, which may contain timestamps. An instance's digest
    also excludes the records of drains, because every instance of a node has them all."""
    encode = msgspec.json.encode
    return {id_: hashlib.blake2b(encode(_compared(item)), digest_size=8).hexdigest() for id_, item in items.items()}


def _compared(item: Document) -> Document:
    item = {name: value for name, value in item.items() if name != "output"}
    if "checks" not in item:
        return item
    checks = (check for check in item["checks"] if "service" not in item or check["type"] != RECORD_TYPE)
    return item | {"checks": [_compared(check) for check in checks]}


def difference(before: Mapping[str, str], items: Mapping[str, Document]) -> list[ItemChange]:
    """Return what has changed, sorted by id. `before` holds the fingerprints of the earlier items."""
    now = fingerprints(items)
    changes = [ItemChange("removed", id_) for id_ in before if id_ not in now]
    changes += [
        ItemChange("changed" if id_ in before else "added", id_, items[id_])
        for id_ in now
        if before.get(id_) != now[id_]
    ]
    return sorted(changes, key=lambda change: change.id)


def changes_since(seen: Seen, items: Mapping[str, Document]) -> list[ItemChange]:
    """Return the changes since the last success, and those that undo what a failed action may have done."""
    changes = {change.id: change for change in difference(seen.items, items)}
    for id_, last in seen.unconfirmed.items():
        if id_ not in items:
            changes[id_] = ItemChange("removed", id_)
        elif id_ not in changes:
            changes[id_] = ItemChange("changed" if last == "changed" else "added", id_, items[id_])
    return [changes[id_] for id_ in sorted(changes)]


def with_unconfirmed(seen: Seen, changes: Iterable[ItemChange]) -> Seen:
    """Return the state to record before an action gets these changes."""
    unconfirmed: dict[str, str] = seen.unconfirmed | {change.id: change.change for change in changes}
    transient = [id_ for id_, last in unconfirmed.items() if last == "removed" and id_ not in seen.items]
    for id_ in transient[:-MAX_UNCONFIRMED_REMOVALS]:
        del unconfirmed[id_]
    return msgspec.structs.replace(seen, unconfirmed=unconfirmed)


def changes_of(events: Iterable[KvEvent], name: str) -> list[ItemChange]:
    """Return the changes of one key, or of all keys if the name is empty or ends with `*`."""
    return [
        ItemChange("removed", event.pair.key)
        if event.deleted
        else ItemChange(
            "added" if event.pair.create_index == event.revision else "changed",
            event.pair.key,
            key_document(event.pair),
        )
        for event in events
        if not name or name.endswith("*") or event.pair.key == name
    ]
