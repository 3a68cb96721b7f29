"""Costly requests that filling fields can't find, because their content matters."""

import json
from collections.abc import Callable
from functools import reduce
from typing import Any, NamedTuple

import msgspec

from coordd.messages import acl
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages import query as q
from coordd.messages.archive import ArchiveInfo, BeginRestore, RestoreRows
from coordd.messages.client import RenewSession
from coordd.messages.event import FireEvent
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.renewals import Renewal

WIDE = "\U0010feff"
"""Takes four bytes in memory, and is the escape of a byte in etcd's keys."""
UUID = "aaaaaaaa-0000-0000-0000-000000000000"
_SUM = "${" + "+".join("1" * 500) + "}"
_PATTERNS = (r"(\b){1000}(\B){1000}", "a{999}b{999}c{999}d{999}")


class Crafted(NamedTuple):
    build: Callable[[], Any]
    before: tuple[c.Command, ...] = ()
    rules: Callable[[], dict[str, Any]] | None = None
    """The token's rules, if they are not the weakest."""


def nested(depth: int) -> k.Choice:
    return reduce(
        lambda inner, _: k.Choice(success=(inner,)), range(depth - 1), k.Choice((k.Compare("x", "create", "="),))
    )


def in_lists(operations: list[Any]) -> k.Choice:
    """Return one transaction with more operations than one list may have."""
    starts = range(0, len(operations), k.MAX_OPERATIONS)
    return k.Choice(success=tuple(k.Choice(success=tuple(operations[at : at + k.MAX_OPERATIONS])) for at in starts))


def _puts_and_deletions() -> k.KvChange:
    stem = "x" + WIDE * 200
    deletions = [k.DeleteRange(f"{stem}d{n}", f"{stem}d{n}/") for n in range(512)]
    return k.KvChange(in_lists([*deletions, *(k.Put(f"{stem}p{n}", b"") for n in range(512))]))


def _ranges(stem: str = WIDE * 180) -> k.Choice:
    return in_lists([k.ReadRange(f"x{stem}{n}a", f"x{stem}{n}b") for n in range(1024)])


def _template(tags: int) -> PutPreparedQuery:
    return PutPreparedQuery(UUID, PreparedQuery("web", "x", tags=(_SUM,) * tags, template=True))


def _registration(items: list[Any]) -> c.Register:
    definition = json.dumps({"a": items}, separators=(",", ":"))
    checks = tuple(c.CheckDefinition(f"x{n}", "x") for n in range(190))
    return c.Register(
        "x", "10.0.0.1", checks=checks, check_details=tuple(c.CheckDetails(x.id, definition) for x in checks)
    )


def _checks_of_services() -> c.Register:
    services = tuple(c.ServiceDefinition(f"x{n}", "x") for n in range(256))
    checks = tuple(c.CheckDefinition(f"x{n}", "x", service_id="x255") for n in range(256))
    return c.Register("x", "10.0.0.1", services=services, checks=checks, external=True)


def _rules(count: int) -> dict[str, Any]:
    return {"key_prefix": {f"x/{n:05}/": "write" for n in range(count)}}


def _chunk(rows: list[Any]) -> RestoreRows:
    return RestoreRows("r", 0, msgspec.msgpack.encode([["kv", rows]]))


_LOOKS = tuple(c.Step(look=c.Look("key", "x", str(n), prefix=True)) for n in range(256))
_METHOD, _RESTORE = (acl.AclSetMethod("m", "jwt"),), (BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)),)

CRAFTED = {
    "puts beside deletions": Crafted(_puts_and_deletions),
    "ranges in a write": Crafted(lambda: k.KvChange(_ranges())),
    "ranges in a query": Crafted(lambda: k.KvRead(_ranges())),
    "ranges with one escape": Crafted(lambda: k.KvRead(_ranges("x" * 720 + WIDE))),
    "long range": Crafted(lambda: k.KvRead(k.ReadRange("x" * 65_000 + "a", "x" * 65_000 + "b"))),
    **{f"write of depth {n}": Crafted(lambda n=n: k.KvChange(nested(n))) for n in (64, 250)},
    **{f"query of depth {n}": Crafted(lambda n=n: k.KvRead(nested(n))) for n in (64, 250)},
    "brackets in check definitions": Crafted(lambda: _registration([[]] * 2700)),
    "strings in check definitions": Crafted(lambda: _registration([[""]] * 340 + [""] * 2100)),
    "checks of the last service": Crafted(_checks_of_services),
    "renewals with many tokens": Crafted(
        lambda: RenewSession("", batch=tuple(Renewal(f"t{n}", (f"s{n}",)) for n in range(1001)))
    ),
    "chunk of empty maps": Crafted(lambda: _chunk([[{}] * 1_500_000]), _RESTORE),
    "chunk of short rows": Crafted(lambda: _chunk([[f"k{n}", 0, 1, 1, 0, 1, "", b""] for n in range(7000)]), _RESTORE),
    "template with 1,400 computed tags": Crafted(lambda: _template(1400)),
    "template with 120 computed tags": Crafted(lambda: _template(120)),
    "pattern in an event": Crafted(lambda: FireEvent("x", "x", b"", *(_PATTERNS[0] + end for end in "abc"))),
    "pattern in a query": Crafted(lambda: PutPreparedQuery(UUID, PreparedQuery("web", "x", regexp=_PATTERNS[0] + "d"))),
    "patterns in a binding rule": Crafted(
        lambda: acl.AclSetBindingRule(
            "b", "m", "role", "r", " or ".join(f"value.a matches `{_PATTERNS[1]}{n}`" for n in range(20))
        ),
        _METHOD,
    ),
    "policy of 10,000 rules": Crafted(lambda: acl.AclSetPolicy("p", "p", json.dumps(_rules(10_000)))),
    "policy that fills the frame": Crafted(lambda: acl.AclSetPolicy("p", "p", json.dumps(_rules(70_000)))),
    "prefixes in a transaction, with many rules": Crafted(
        lambda: c.Transaction((*_LOOKS[1:], c.Step(change=c.KvPut("x/00001/a", b"")))), rules=lambda: _rules(2500)
    ),
    "prefixes in a query, with many rules": Crafted(lambda: q.ReadTransaction(_LOOKS), rules=lambda: _rules(2500)),
    "ranges in a query, with many rules": Crafted(
        lambda: k.KvRead(in_lists([k.ReadRange(f"x/{n:05}/a", f"x/{n:05}/b") for n in range(1024)])),
        rules=lambda: _rules(2500),
    ),
}
