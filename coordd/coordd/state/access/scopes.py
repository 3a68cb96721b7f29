"""The permissions that a token needs to see a query's unfiltered result (`queries.py`).

A result is flagged as restricted if the token lacks one of them, regardless of which rows exist.
Otherwise the flag would reveal that hidden rows exist.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Set
from itertools import chain
from typing import Any, TypeAlias

from msgspec.structs import replace

from coordd import limits
from coordd.access.authorizer import Authorizer, Span
from coordd.errors import InvalidError
from coordd.messages.command import Expect, Look, Step, Transaction
from coordd.messages.keyspace import prefix_end
from coordd.messages.query import ReadTransaction, ServiceHealth
from coordd.messages.timeline import ListTimeline
from coordd.state import pages
from coordd.state.access.permissions import Permission, Permissions

Scope: TypeAlias = Callable[[Any], Permissions]


def narrowed(steps: tuple[Step, ...], authorizer: Authorizer) -> Transaction:
    """Return a transaction with these steps that reads only what the token may see.

    A `Look` (read step) of a hidden object is dropped, and one of a partly hidden prefix is limited
    to the readable ranges. If visibility depends on the row itself, a missing row is not an error,
    because the difference would reveal which rows exist. Raises: InvalidError.
    """
    if authorizer.unrestricted:
        return Transaction(steps)
    looks = {step.look for step in steps if step.look is not None}
    readable = _readable({look.name for look in looks if _is_prefix(look)}, authorizer)

    def allowed(look: Look) -> Look | None:
        if all(permission.granted(authorizer) for permission in _looked_at(look)):
            return look
        if look.thing == "key":
            return look if look.prefix and _meets(readable, look.name) else None
        return replace(look, optional=True) if _is_by_id(look) or authorizer.sees(look.name) else None

    kept = {look: allowed(look) for look in looks}
    steps = tuple(step if step.look is None else replace(step, look=kept[step.look]) for step in steps)
    if all(_looked_at(look)[0].granted(authorizer) for look in looks if _is_prefix(look) and kept[look]):
        return Transaction(steps)
    return Transaction(steps, readable)


def _readable(prefixes: Set[str], authorizer: Authorizer) -> tuple[Span, ...]:
    """Return the readable ranges within these prefixes. Raises: InvalidError if they have too many
    rules, because a leader can't spread this work over several turns."""
    whole = {prefix for prefix in prefixes if authorizer.allows_prefix("key", prefix, "read")}
    partial = _merged((prefix, prefix_end(prefix)) for prefix in prefixes - whole)
    if sum(authorizer.rules_between("key", *span) for span in partial) > limits.TRANSACTION_RULES.size:
        raise InvalidError(f"{limits.TRANSACTION_RULES.too_large}; read longer prefixes")
    parts = chain.from_iterable(pages.readable_ranges("", "", authorizer, span) for span in partial)
    return _merged(chain(parts, ((prefix, prefix_end(prefix)) for prefix in whole))) if whole else tuple(parts)


def _meets(ranges: tuple[Span, ...], prefix: str) -> bool:
    """Return whether a key with this prefix is in one of these disjoint, sorted ranges."""
    end = prefix_end(prefix)
    before_end = bisect_left(ranges, (end,)) if end else len(ranges)
    return before_end > 0 and not "" < ranges[before_end - 1][1] <= prefix


def _merged(ranges: Iterable[Span]) -> tuple[Span, ...]:
    """Return the union of ranges as disjoint ranges in order."""
    merged: list[Span] = []
    for low, high in sorted(set(ranges)):
        if merged and (not merged[-1][1] or low <= merged[-1][1]):
            first, end = merged.pop()
            merged.append((first, max(end, high) if end and high else ""))
        else:
            merged.append((low, high))
    return tuple(merged)


def _is_prefix(part: Expect | Look) -> bool:
    return isinstance(part, Look) and part.thing == "key" and part.prefix


def _is_by_id(part: Expect | Look) -> bool:
    return part.thing == "node" and bool(part.id)


def see(resource: str, name: str = "") -> Permission:
    """Return the permission to read the thing with this name, or all things if there is no name."""
    return Permission(resource, name, "read", prefix=not name)


def whole(query: object) -> Permissions:
    """Return no permissions, for a query whose result is never filtered: either the query is denied
    unless the token may see all of it, or it is about the token itself."""
    return ()


def instances(query: ServiceHealth) -> Permissions:
    """Return the permissions for service instances. Lookups by address or for proxies can match any
    service name."""
    return (see("service", "" if query.address or query.mesh else query.service), see("node"))


def timeline(query: ListTimeline) -> Permissions:
    if query.key is not None:  # denied unless the token may read all of it
        return ()
    if query.lock is not None:
        return tuple(Permission(kind, query.lock, "read", prefix=True) for kind in ("lock", "key"))
    access = () if query.service or query.node else (Permission("acl", "", "read"),)
    return (see("node", query.node), *(see(kind) for kind in ("service", "lock", "key")), *access)


def transaction(query: ReadTransaction) -> Permissions:
    parts = (part for step in query.steps for part in (step.expect, step.look) if part is not None)
    return tuple(needed for part in parts for needed in _looked_at(part))


def _looked_at(part: Expect | Look) -> Permissions:
    if part.thing == "key":
        return (Permission("key", part.name, "read", _is_prefix(part)),)
    return (see("node", "" if _is_by_id(part) else part.name), *([see("service")] if part.thing != "node" else []))
