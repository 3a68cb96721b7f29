"""The size checks that a request passes before it is authorized.

Authorizing a request takes work for each of its locks, operations or services. These checks need no
state and no token, and take at most one pass over the request. A command that fails them never
reaches the log. The state has the same limits, with the same errors, for entries of older leaders.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from coordd import limits
from coordd.errors import InvalidError
from coordd.limits.limit import Limit
from coordd.messages import client as wire
from coordd.messages import command as c
from coordd.messages.acl import AclEnrol, AclSetPolicy, AclStart
from coordd.messages.archive import RestoreRows
from coordd.messages.datacenter import JoinDatacenter, Offer, RenewDatacenter
from coordd.messages.keyspace import Choice, KvChange, KvRead
from coordd.messages.query import ListServices, ReadPart, ReadTransaction
from coordd.messages.refusals import Invalid, Refused
from coordd.messages.value_count import has_too_many_values, values_in
from coordd.state.keys import etcd_operations, transactions
from coordd.state.services.catalog import parts_of

_MAX_STRING_BYTES, _MAX_TEXT = limits.NATIVE_STRING.size, limits.NATIVE_TEXT.size
_WITH_RULES = frozenset((c.AclPutPolicy, AclSetPolicy, Offer))
_RULES = ("rules", "text")
"""The fields of these messages that have the limit of a policy."""
_CURSORS = ("after", "part")
"""The fields of a query that hold a position in a list, which can be longer than a name."""
_MAX_INDEX = (1 << 63) - 1


def is_short(token: str) -> bool:
    """Return whether `check_request` accepts this token."""
    return len(token.encode()) <= _MAX_STRING_BYTES


def check_request(token: str, body: wire.Body, frame_bytes: int) -> None:
    """Raise InvalidError if a request or its query is too large. A command is still encoded here."""
    query = body.query if type(body) is wire.Read or type(body) is wire.Subscribe else None
    if check := _COUNTS.get(type(query)):
        check(query)
    if frame_bytes <= _MAX_STRING_BYTES:
        return
    fields = {} if query is None else msgspec.structs.asdict(query)
    if _longest(fields.pop(name, None) for name in _CURSORS) > limits.PAGE_CURSOR.size:
        raise InvalidError(f"a page cursor exceeds the limit of {limits.PAGE_CURSOR.size} bytes")
    if _longest((token, msgspec.structs.astuple(body), *fields.values())) > _MAX_STRING_BYTES:
        # The size is not reported, because agents truncate etcd's keys.
        raise InvalidError(f"a name, key or token exceeds the limit of {_MAX_STRING_BYTES} bytes")
    if frame_bytes > _MAX_TEXT:
        _check_texts(body)


def check_command(command: c.Command, size: int) -> None:
    """Raise InvalidError if a command is too large. `size` is the length of its encoding."""
    if check := _COUNTS.get(type(command)):
        check(command)
    if size > limits.OPEN_COMMAND.size and _is_open(command):
        raise InvalidError(f"{type(command).__name__} has {size} bytes, {limits.OPEN_COMMAND.size} are allowed")
    if size > _MAX_TEXT:
        _check_texts(command)


def changes_of(command: c.Command) -> list[c.Command | None]:
    """Return the changes in a transaction's steps, or the command itself."""
    return [step.change for step in command.steps] if isinstance(command, c.Transaction) else [command]


def _longest(fields: Iterable[Any]) -> int:
    """Return the bytes of the longest string in these fields and their tuples, but not in nested structs."""
    values = list(fields)
    for value in values:
        if type(value) is tuple:
            values += value
    return max((len(value.encode()) for value in values if type(value) is str), default=0)


def _check_texts(message: msgspec.Struct) -> None:
    """Refuse a long string at any depth, except for a policy. Even a lookup that finds nothing leaves
    its key in the row cache and in SQLite's prepared statement."""
    values = values_in(message)
    too_long = [value for value in values if type(value) is str and len(value) > _MAX_TEXT]
    policies = (getattr(value, name, "") for value in values if type(value) in _WITH_RULES for name in _RULES)
    if too_long and (others := Counter(too_long) - Counter(policies)):
        limit = f"no string may exceed {limits.NATIVE_TEXT.amount}, and most fields allow fewer"
        raise InvalidError(f"{_field_with(next(iter(others)), values)} is too long: {limit}")


def _field_with(text: str, values: Iterable[Any]) -> str:
    """Name the field that holds a string, directly or in a list or map."""
    for value in values:
        for name in getattr(value, "__struct_fields__", ()):
            field = getattr(value, name)
            items = (*field, *field.values()) if type(field) is dict else field if type(field) is tuple else (field,)
            if text in items:
                return f"the field {name!r} of {type(value).__name__}"
    return "a string"


def _is_open(command: c.Command) -> bool:
    """Return whether the command needs no permission, and is only checked when it is applied."""
    is_invited = isinstance(command, JoinDatacenter) and bool(command.secret)
    return is_invited or isinstance(command, c.AclBootstrap | AclStart | AclEnrol)


def _at_most(field: str, limit: Limit, reason: Invalid) -> Callable[[Any], None]:
    def check(command: Any) -> None:
        if len(getattr(command, field)) > limit.size:
            raise Refused(reason, limit.size).as_error()

    return check


def _steps(message: ReadTransaction | ReadPart | c.PrepareTransaction) -> None:
    transactions.check_length(message.steps)


def _services(query: ListServices) -> None:
    if len(query.health_of) > limits.QUERY_SERVICES.size:
        raise InvalidError(limits.QUERY_SERVICES.too_large)


def _operations(message: KvChange | KvRead) -> None:
    if type(message.operation) is Choice:
        try:
            etcd_operations.checked_parts(message.operation)
        except Refused as refusal:
            raise refusal.as_error() from None


def _changes(command: c.Transaction | c.Register | c.UpdateCoordinates) -> None:
    if isinstance(command, c.Transaction):
        transactions.check_length(command.steps)
    parts = brackets = 0
    for change in changes_of(command):
        if isinstance(change, c.Register):
            details = len(change.service_details) + len(change.check_details)
            parts += max(parts_of(change), details, len(change.later_fields) - 1)  # the node has such fields too
            texts = [check.definition for check in change.check_details]
            texts += [service.mesh for service in change.service_details]
            brackets += sum(map("".join(texts).count, "[{"))
        elif isinstance(change, c.UpdateCoordinates):
            parts += len(change.coordinates)
        elif isinstance(change, c.KvDeleteTree):
            _deletion(change)
    if parts > (maximum := limits.COMMAND_PARTS.size):
        raise InvalidError(f"more than {maximum} services, checks or coordinates in one command: split it")
    if brackets > limits.CATALOG_BRACKETS.size:
        raise InvalidError(limits.CATALOG_BRACKETS.too_large)


def _deletion(command: c.KvDeleteTree) -> None:
    if command.until > _MAX_INDEX:  # SQLite can't compare it
        raise InvalidError(f"invalid index {command.until}: expected at most 2^63 - 1")


def _chunk(command: RestoreRows) -> None:
    if has_too_many_values(command.data, limits.BACKUP_CHUNK_VALUES.size):
        raise InvalidError(limits.BACKUP_CHUNK_VALUES.too_large)


_COUNTS: Mapping[type, Callable[[Any], None]] = {
    **dict.fromkeys((ReadTransaction, ReadPart, c.PrepareTransaction), _steps),
    **dict.fromkeys((KvChange, KvRead), _operations),
    **dict.fromkeys((c.Transaction, c.Register, c.UpdateCoordinates), _changes),
    **dict.fromkeys(
        (JoinDatacenter, RenewDatacenter),
        _at_most("servers", limits.DATACENTER_SERVERS, Invalid.DATACENTER_SERVER_COUNT),
    ),
    c.AcquireLocks: _at_most("locks", limits.LOCKS_PER_REQUEST, Invalid.LOCK_COUNT),
    c.ReleaseLocks: _at_most("names", limits.LOCKS_PER_REQUEST, Invalid.TOO_MANY_LOCKS),
    c.KvDeleteTree: _deletion,
    ListServices: _services,
    RestoreRows: _chunk,
}
"""The messages whose parts each take work before the state counts them."""
