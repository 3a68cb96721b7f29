"""Lists the targets of a request for the audit log: the keys, ranges and other names in it, in full.

    Transaction((Step(Expect("key", "a"), KvDeleteTree("b/")),))
    -> {"op": "Expect", "key": "a"}, {"op": "KvDeleteTree", "prefix": "b/"}

Each struct in the request, at any depth, is a target if it has a field of `_NAMES`. So a new command
with a `key` or `prefix` needs nothing here, and no other field can reach the log by accident.
"""

from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, TypeAlias

import msgspec

from coordd import limits
from coordd.messages.client import Write
from coordd.messages.codec import unwrap_forwarded
from coordd.messages.command import DestroySession, Expect, KvPut, Look, Step, command_decoder
from coordd.messages.datacenter import Elsewhere
from coordd.messages.entry import UNREADABLE
from coordd.messages.summary import is_secret
from coordd.messages.timeline import BringPast

Target: TypeAlias = dict[str, Any]

BRANCHES = ("success", "failure")
"""The fields of an etcd transaction that hold its operations."""
_BOUNDS = ("key", "prefix", "end")
"""These fields are logged even if they are empty, which means "all keys" or "no end"."""
_NAMES = frozenset(
    (
        *_BOUNDS,
        *("keys", "prefixes", "name", "names", "id", "lock"),
        *("node", "service", "service_id", "check_id", "removed_checks"),
        *("accessor", "policies", "roles", "rules", "template", "method", "bind_type", "bind_name", "selector"),
        *("server", "servers", "datacenter", "datacenters", "group", "source", "to"),
    )
)


def targets(*messages: msgspec.Struct) -> Iterator[Target]:
    """Yield the targets of requests, commands or queries, in order. A struct without names yields an
    empty target, so that the caller can bound the work."""
    stack: list[tuple[Any, str]] = [(message, "") for message in reversed(messages)]
    while stack:
        message, branch = stack.pop()
        names, nested = {}, []
        for field, value in _fields(message):
            items = value if type(value) is tuple and value else (value,)
            if type(items[0]) is str:
                if field in _NAMES and (value or field in _BOUNDS):
                    names[field] = value
            elif hasattr(items[0], "__struct_fields__"):
                outermost = branch or (field if field in BRANCHES else "")
                nested += [(item, outermost) for item in items]
        if names:
            yield {"op": type(message).__name__} | names | ({"branch": branch} if branch else {})
        else:
            yield {}
        stack += reversed(nested)


def _fields(message: Any) -> Iterable[tuple[str, Any]]:
    """Return the fields that may have targets, with encoded ones decoded."""
    kind: type = type(message)
    if kind is Write:
        try:
            return (("command", command_decoder.decode(message.command)),)
        except UNREADABLE:
            return ()
    if kind is Elsewhere:
        return ("datacenter", message.datacenter), ("body", unwrap_forwarded(message))
    if kind is Expect or kind is Look:
        if message.thing != "key":
            return ("node", message.name), (f"{message.thing}_id", message.id)
        return (("prefix" if kind is Look and message.prefix else "key", message.name),)
    if kind is Step and type(message.change) is KvPut and message.look == Look("key", message.change.key, value=False):
        return ("expect", message.expect), ("change", message.change)  # the read only returns the put's index
    if kind is DestroySession:  # it needs no permission if the session is missing, as with any longer id
        return (("id", message.id[: 2 * limits.OBJECT_NAME.size]),)
    if kind is BringPast:  # its rows are about earlier requests
        return ()
    return [(field, getattr(message, field)) for field in _public_fields(kind)]


@cache
def _public_fields(kind: Any) -> tuple[str, ...]:
    return tuple(field for field in kind.__struct_fields__ if not is_secret(kind, field))
