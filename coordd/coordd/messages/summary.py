"""Formats requests and replies for logs, omitting secrets and shortening long values.
`targets.py` has the names in full."""

from functools import cache
from typing import Any, get_args, get_type_hints

import msgspec

from coordd.messages import client as wire
from coordd.messages import local
from coordd.messages.acl import AclRemoveMethod
from coordd.messages.acl_query import Login
from coordd.messages.archive import ClearRestore, FinishRestore
from coordd.messages.codec import unwrap_forwarded
from coordd.messages.command import (
    Command,
    Done,
    Failure,
    KvDeleteTree,
    KvPut,
    SetDrain,
    command_decoder,
)
from coordd.messages.datacenter import DatacentersRequest, Elsewhere
from coordd.messages.entry import UNREADABLE
from coordd.messages.key_versions import PurgeVersions
from coordd.messages.keyspace import KvOutcome, TxnResult, parts
from coordd.messages.mirror import ForgetAside, UnfollowKeys
from coordd.messages.query import KvGet, Transacted
from coordd.messages.shapes import SECRET

_LONGEST = 60
_SECRET = ("secret_hash", "shown_hash", "secret", "sealed", "config", "proofs", "run")
"""Fields with these names are secret in every message, even without the mark `SECRET`. `run` is an
agent's run id, which proves node ownership."""
MEMBER_CHANGES = (
    wire.BootstrapRequest,
    wire.AddServerRequest,
    wire.RemoveServersRequest,
    wire.PromoteServerRequest,
    wire.MoveServerRequest,
    wire.ChangeKeyRequest,
    wire.TransferRequest,
    wire.UpgradeRequest,
)
"""Operator requests that change cluster membership, leadership or the hold of an upgrade."""
_CHANGES = (
    wire.Write,
    Login,
    local.RegisterService,
    local.DeregisterService,
    local.UpdateTtlCheck,
    local.SetMaintenance,
    local.ChangeRestart,
    local.Reload,
    local.Leave,
    *MEMBER_CHANGES,
)
_HOUSEKEEPING = (
    wire.Credit,
    wire.Unsubscribe,
    wire.Keepalive,
    wire.RenewSession,
    wire.AgentBeat,
    wire.ServersRequest,
    DatacentersRequest,
)
"""Requests that are neither changes nor reads. They are logged only if they are denied."""
_CHUNKED = (KvDeleteTree, PurgeVersions, UnfollowKeys, ForgetAside, ClearRestore)
"""Commands without a condition, whose `Done.ok` says whether another chunk is needed."""
_SPLIT_BY_LEADER = (KvDeleteTree, FinishRestore, AclRemoveMethod)
"""Commands that may take several log entries, so that one of `_INTERRUPTIONS` leaves them partly applied."""
_INTERRUPTIONS = ("timed-out", "busy", "no-leader")


def changes(body: wire.Body | local.LocalBody) -> bool:
    """Return whether the request is meant to change state."""
    if isinstance(body, Elsewhere):
        inner = unwrap_forwarded(body)
        return inner is None or changes(inner)
    return isinstance(body, _CHANGES)


def is_read(body: wire.Body | local.LocalBody) -> bool:
    """Return whether `audit.reads` covers the request. It covers a new kind of request by default."""
    return not changes(body) and not isinstance(payload_of(body), _HOUSEKEEPING)


def payload_of(request: object) -> object:
    """Return the command or query of a request, even of a forwarded one. Any other object is returned
    as it is, and None stands for an unreadable one."""
    if isinstance(request, Elsewhere):
        return payload_of(unwrap_forwarded(request))
    if isinstance(request, wire.Write):
        try:
            return command_decoder.decode(request.command)
        except UNREADABLE:
            return None
    return request.query if isinstance(request, wire.Read | wire.Subscribe) else request


def described_request(body: wire.Body | local.LocalBody) -> tuple[str, str]:
    """Return the kind of a request and its fields, or those of its command or query."""
    if isinstance(body, wire.Write):
        try:
            command = command_decoder.decode(body.command)
        except UNREADABLE:
            return "Write", "unreadable"
        return type(command).__name__, described(command)
    if isinstance(body, wire.Read | wire.Subscribe):
        return type(body.query).__name__, described(body.query)
    if isinstance(body, Elsewhere):
        inner = unwrap_forwarded(body)
        kind, fields = described_request(inner) if inner is not None else ("Elsewhere", "unreadable")
        return kind, f"datacenter={shortened(repr(body.datacenter))} {fields}"
    if isinstance(body, Login):
        return "Login", f"method={body.method!a} accessor={body.accessor!a}"
    return type(body).__name__, described(body)


def outcome(reply: wire.ReplyBody, request: object = None) -> dict[str, Any]:
    """Return a request's outcome, reason and index for the audit log. `outcome` is "done",
    "denied", "refused" (a condition failed, or the request was invalid) or "unknown". Without `request`,
    every `Done(ok=False)` counts as a failed condition."""
    match reply:
        case wire.Error(code=code, text=text) if _may_be_applied(request, code):
            return {"outcome": "unknown", "reason": text}
        case wire.Error(code=code, text=text):
            kind = {"denied": "denied", "outcome-unknown": "unknown"}.get(code, "refused")
            return {"outcome": kind, "reason": text}
        case wire.Written(result=Failure(index=index, text=text)):
            return {"outcome": "refused", "reason": text, "index": index}
        case (
            wire.Written(result=Transacted(errors=(first, *_))) | wire.ReadResult(value=Transacted(errors=(first, *_)))
        ):
            return {"outcome": "denied" if first.code == "denied" else "refused", "reason": first.text}
        case wire.Written(result=Done(index=index, ok=False)) if not isinstance(payload_of(request), _CHUNKED):
            return {"outcome": "refused", "index": index}
        case wire.Written(result=KvOutcome(index=index, result=TxnResult(succeeded=succeeded))):
            return {"outcome": "done", "index": index, "succeeded": succeeded}
        case wire.Written(result=result):
            return {"outcome": "done", "index": result.index}
    return {"outcome": "done"}


def is_applied(command: Command, reply: wire.ReplyBody) -> bool:
    return bool(outcome(reply, command)["outcome"] == "done")


def _may_be_applied(request: Any, code: str) -> bool:
    if code not in _INTERRUPTIONS:
        return code == "internal" and changes(request)
    command = payload_of(request)
    return isinstance(command, _SPLIT_BY_LEADER) and not (isinstance(command, KvDeleteTree) and command.in_parts)


def is_secret(kind: type[msgspec.Struct], field: str) -> bool:
    return field in _SECRET or field in _marked_secret(kind)


@cache
def _marked_secret(kind: type[msgspec.Struct]) -> frozenset[str]:
    hints = get_type_hints(kind, include_extras=True)
    return frozenset(name for name, hint in hints.items() if SECRET in get_args(hint))


def described(message: msgspec.Struct) -> str:
    """Return the fields of a command or another message, without secrets."""
    return " ".join(
        f"{name}={_shown(name, getattr(message, name))}"
        for name in message.__struct_fields__
        if not is_secret(type(message), name) and _is_set(message, name)
    )


def _is_set(message: msgspec.Struct, name: str) -> bool:
    field, value = (type(message), name), getattr(message, name)
    if field == (KvPut, "expires_at"):  # the leader ignores a client's date
        return False
    if field == (SetDrain, "reason"):  # None ends a drain, and "" begins one
        return True
    if field == (SetDrain, "if_reason"):
        return value is not None
    if field in ((KvPut, "ttl_ms"), (KvGet, "with_expiry"), (SetDrain, "force")):
        return bool(value)
    return value not in (None, "", (), {})


def _shown(name: str, value: object) -> str:
    if name == "steps" and isinstance(value, tuple):
        value = [type(step.change).__name__ for step in value if step.change is not None]
    if name == "operation":
        value = [f"{type(part).__name__} {part.key}" for part in parts(value)]  # type: ignore[arg-type]  # an `Operation`
    if isinstance(value, str | tuple | list):
        value = value[:_LONGEST]
    # Readers of the log may lack permission to read keys or events, so only the length is shown.
    return shortened(f"<{len(value)} bytes>" if isinstance(value, bytes) else repr(value))


def shortened(text: str) -> str:
    return text if len(text) <= _LONGEST else text[: _LONGEST - 1] + "…"
