"""Translates the operations of Consul's transactions (`txn.py`) into the steps of a
`command.Transaction`.

For example, `cas` on a node becomes two steps: one expects the node's index, and the other sets the
node. Each step has Consul's text for its failure.
"""

import binascii
import string
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from coordd.messages.command import Deregister, Expect, KvDelete, KvDeleteTree, KvPut, Look, Register, Step, Thing
from coordd_agent.consul import tenancy
from coordd_agent.consul.services.registration import Check, Service, check_definition, described_service, uuid_error
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.services.consul_fields import NodeInput, read_node
from coordd_agent.services.consul_json import JsonError, Unsigned

_BASE64 = f"{string.ascii_letters}{string.digits}+/"
_NO_INDEX = -1


class _Kv(msgspec.Struct, rename="pascal"):
    verb: str = ""
    key: str = ""
    value: str = ""
    flags: Unsigned = 0
    index: Unsigned = 0
    session: str = ""
    namespace: str = ""
    partition: str = ""


class _Node(NodeInput, msgspec.Struct, frozen=True, rename="pascal"):
    datacenter: str = ""
    create_index: int = 0
    modify_index: int = 0
    partition: str = ""
    peer_name: str = ""


class _NodeOp(msgspec.Struct, rename="pascal"):
    verb: str = ""
    node: _Node = msgspec.field(default_factory=_Node)


class _ServiceOp(msgspec.Struct, rename="pascal"):
    verb: str = ""
    node: str = ""
    service: Service = msgspec.field(default_factory=Service)


class _CheckOp(msgspec.Struct, rename="pascal"):
    verb: str = ""
    check: Check = msgspec.field(default_factory=Check)


class TxnOp(msgspec.Struct, rename="pascal"):
    """One operation, of which one field is set. If several are, the first one counts."""

    kv: _Kv | None = msgspec.field(name="KV", default=None)
    node: _NodeOp | None = None
    service: _ServiceOp | None = None
    check: _CheckOp | None = None


class Operation(NamedTuple):
    steps: tuple[tuple[Step, str], ...] = ()
    """The steps, each with its error message. If the message is "", the cluster's message is
    used."""
    writes: bool = True
    fault: str = ""
    """Why the transaction is rejected before any step runs, or ""."""


def operation(given: TxnOp) -> Operation:
    """Translate an operation. Raises: JsonError for a value that is not base64, HttpError for another
    partition or namespace."""
    tenancy.check_body(given)
    try:
        if given.kv is not None:
            return _of_kv(given.kv)
        if given.node is not None:
            return _of_node(given.node)
        if given.service is not None:
            return _of_service(given.service)
        return _of_check(given.check) if given.check is not None else Operation(writes=False)
    except HttpError as error:
        return Operation(fault=error.text)


def _failing(thing: Thing, name: str, identity: str, text: str) -> tuple[Step, str]:
    """Return a step that always fails with this text. Consul finds such errors only when it tries
    the operations, and reports them together with those of the others."""
    return Step(Expect(thing, name, identity, index=_NO_INDEX)), text


# --- keys ---------------------------------------------------------------------------------------------------------------


def _of_kv(given: _Kv) -> Operation:
    value = _decoded(given.value)
    make = _KV_STEPS.get(given.verb)
    writes = given.verb in _KV_WRITES
    if not given.key and given.verb != "delete-tree":
        return Operation(writes=writes, fault="Must provide key")
    if make is None:
        return Operation((_failing("key", given.key, "", f'unknown KV verb "{given.verb}"'),), writes=False)
    return Operation(((make(given, value), ""),), writes)


def _put(given: _Kv, value: bytes, **condition: Any) -> Step:
    change = KvPut(given.key, value, given.flags, **condition)
    return Step(change=change, look=_key(given, value=False))


def _key(given: _Kv, *, prefix: bool = False, value: bool = True, optional: bool = False) -> Look:
    return Look("key", given.key, "", prefix, value, optional)


_KV_STEPS: Mapping[str, Callable[[_Kv, bytes], Step]] = {
    "set": _put,
    "cas": lambda given, value: _put(given, value, cas=given.index),
    "lock": lambda given, value: _put(given, value, acquire=given.session),
    "unlock": lambda given, value: _put(given, value, release=given.session),
    "delete": lambda given, _: Step(change=KvDelete(given.key)),
    "delete-cas": lambda given, _: Step(change=KvDelete(given.key, given.index)),
    "delete-tree": lambda given, _: Step(change=KvDeleteTree(given.key)),
    "get": lambda given, _: Step(look=_key(given)),
    "get-or-empty": lambda given, _: Step(look=_key(given, optional=True)),
    "get-tree": lambda given, _: Step(look=_key(given, prefix=True)),
    "check-index": lambda given, _: Step(Expect("key", given.key, index=given.index), look=_key(given, value=False)),
    "check-session": lambda given, _: Step(
        Expect("key", given.key, session=given.session), look=_key(given, value=False)
    ),
    "check-not-exists": lambda given, _: Step(Expect("key", given.key, exists=False)),
}
_KV_WRITES = frozenset(("set", "cas", "lock", "unlock", "delete", "delete-cas", "delete-tree"))


def _decoded(value: str) -> bytes:
    """Decode base64. Raises: JsonError with Go's text."""
    text = value.replace("\r", "").replace("\n", "")
    if len(text) % 4 == 0:
        with suppress(ValueError):
            return binascii.a2b_base64(text, strict_mode=True)
    raise JsonError(f"illegal base64 data at input byte {_error_position(text)}")


def _error_position(text: str) -> int:
    """Return the error position that Go reports. For an incomplete group of four, that is its first
    byte."""
    end = len(text) - len(text.lstrip(_BASE64))
    if end == len(text):
        return end - end % 4
    padding = "=" * (4 - end % 4)
    if text[end] != "=" or len(padding) > 2:
        return end
    if text[end:] == "=" and padding == "==":
        return len(text)
    return end + len(padding) if text[end:].startswith(padding) else end


# --- the catalog --------------------------------------------------------------------------------------------------------


def _of_node(given: _NodeOp) -> Operation:
    node = given.node
    problem = uuid_error(node.node_id)
    if given.verb == "get" and problem:
        wrong = f"node lookup by ID failed, wrong UUID: {problem} for '{node.node_id}'"
        return Operation((_failing("node", node.node, "", wrong),), writes=False)
    if given.verb == "get":
        return _reading(Look("node", node.node, node.node_id.lower()))
    if not node.node:
        return Operation(fault="Must provide node")
    if problem:
        return Operation(fault=f"Bad node ID: {problem}")
    change = Register(**read_node(node), skip_node_update=not node.address, external=True)
    return _of_thing(given.verb, Look("node", node.node), node.modify_index, change)


def _of_service(given: _ServiceOp) -> Operation:
    service = given.service
    if given.verb == "get":
        return _reading(Look("service", given.node, service.id))
    look, change = Look("service", given.node, service.id or service.name), None
    if look.id:
        change = Register(given.node, "", skip_node_update=True, external=True, **described_service(service))
    return _of_thing(given.verb, look, service.modify_index, change)


def _of_check(given: _CheckOp) -> Operation:
    check = given.check
    if given.verb == "get":
        return _reading(Look("check", check.node, check.id))
    look, change = Look("check", check.node, check.id or check.name), None
    if look.id:
        definition, details = check_definition(check)
        change = Register(
            check.node, "", checks=(definition,), skip_node_update=True, check_details=(details,), external=True
        )
    return _of_thing(given.verb, look, check.modify_index, change, check.service_id)


def _reading(look: Look) -> Operation:
    return Operation(((Step(look=look), ""),), writes=False)


def _of_thing(verb: str, look: Look, index: int, change: Register | None, owner: str = "") -> Operation:
    """Translate a change of a node, a service or a check. `change` is None for a service or check
    without a name. `owner` is the service to which a check belongs."""
    thing, node, identity = look.thing, look.name, look.id
    if verb not in ("set", "cas", "delete", "delete-cas"):
        return Operation((_failing(thing, node, identity, f'unknown {thing.capitalize()} verb "{verb}"'),))
    conditions: list[tuple[Expect, str]] = []
    if verb in ("cas", "delete-cas"):
        named = f'{thing} "{node}"' if thing == "node" else f'{thing} "{identity}" on node "{node}"'
        stale = f"failed to {'set' if verb == 'cas' else 'delete'} {named}, index is stale"
        create = verb == "cas" and not index
        as_known = Expect(thing, node, identity, exists=False) if create else Expect(thing, node, identity, index=index)
        conditions.append((as_known, stale))
    if verb in ("set", "cas") and thing != "node":
        conditions.append((Expect("node", node, exists=True), "Missing node registration"))
        if owner:
            conditions.append((Expect("service", node, owner, exists=True), "Missing service registration"))
    steps = [(Step(expect), text) for expect, text in conditions]
    # Later steps are tried even if a condition has failed, and must not see the change then. So the step with the change
    # repeats the strongest condition.
    strongest = conditions[0 if verb == "cas" and index else -1][0] if conditions else None
    if verb in ("delete", "delete-cas"):
        ids = {"service": (identity, ""), "check": ("", identity)}.get(thing, ("", ""))
        removal = (Step(strongest, Deregister(node, *ids, external=True)), "")
        return Operation((*steps, removal) if change is not None else tuple(steps))
    if change is None:
        problem = f"failed inserting {thing}: object missing primary index"
        return Operation((*steps, _failing(thing, node, "", problem)))
    return Operation((*steps, (Step(strongest, change, look), "")))
