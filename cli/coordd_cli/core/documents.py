"""Convert query results to plain dicts, for `--output json`, watches and templates."""

import base64
from typing import Any, TypeAlias

from coordd.messages.durations import moment
from coordd.messages.lock import LockHolder, LockUser, PastHolder
from coordd.messages.query import CheckInfo, HealthEntry, KvPair, LockInfo, LockWaiter, NodeInfo, SessionInfo
from coordd.processes.advice import shell_command
from coordd.services.service import NODE, with_defaults

Document: TypeAlias = dict[str, Any]


def text_or_base64(name: str, value: bytes | None) -> Document:
    """Return `{name: text}`, or `{name: None, name_base64: …}` for a value that is not UTF-8."""
    try:
        return {name: None if value is None else value.decode()}
    except UnicodeDecodeError:
        return {name: None, f"{name}_base64": base64.b64encode(value or b"").decode()}


def key_document(pair: KvPair) -> Document:
    document = {"key": pair.key, **text_or_base64("value", pair.value)}
    names = ("flags", "create_index", "modify_index", "lock_index", "version", "session")
    return document | {name: getattr(pair, name) for name in names}


def instance_document(entry: HealthEntry) -> Document:
    service = entry.service.service
    return {
        "service": service.name,
        "id": service.id,
        "node": entry.node.node,
        "address": entry.address,
        "port": service.port,
        "status": entry.status,
        "tags": service.tags,
        "meta": service.meta,
        "tagged_addresses": {
            name: {"address": address, "port": port} for name, (address, port) in service.tagged_addresses.items()
        },
        "weight_passing": service.weight_passing,
        "weight_warning": service.weight_warning,
        "node_address": entry.node.address,
        "node_meta": entry.node.meta,
        **with_defaults(entry.service.later),
        "checks": [check_document(check) for check in entry.checks],
    }


def check_document(info: CheckInfo) -> Document:
    check = info.check
    return {
        "node": info.node,
        "check": check.id,
        "name": check.name,
        "service": info.service_name or check.service_id,
        "status": check.status,
        "since": moment(info.since),
        "output": check.output,
        "notes": check.notes,
        "type": check.type,
    }


def node_document(node: NodeInfo) -> Document:
    return {
        "node": node.node,
        "address": node.address,
        "id": node.node_id,
        "meta": node.meta,
        "tagged_addresses": node.tagged_addresses,
        **with_defaults(node.later, NODE),
    }


def lock_document(lock: LockInfo) -> Document:
    holders = [{"token": holder.token, **_user_document(holder)} for holder in lock.holders]
    return {
        "name": lock.name,
        "kind": "key" if lock.key else "lock",
        "holder": lock.holder,
        "token": lock.token,
        "waiters": [waiter.session for waiter in lock.waiters],
        "waiting": len(lock.waiters),
        "delayed_until": lock.delayed_until,
        "held_by": _name_and_node(lock.session_name, lock.session_node),
        "purpose": holders[0]["purpose"] if holders else "",
        "places": lock.places,
        "holders": holders,
        "queue": [_user_document(waiter) for waiter in lock.waiters],
        "delay_end": moment(lock.delay_end),
    }


def past_document(past: PastHolder) -> Document:
    how = {"released": "gave it back", "forced": f"lost it: {past.reason}", "session ended": "session ended"}
    until = moment(past.until)
    return {
        "token": past.holder.token,
        **_user_document(past.holder),
        "until": until,
        "how": how.get(past.how, past.how),
    }


def _user_document(contender: LockHolder | LockWaiter) -> Document:
    facts = {name: getattr(contender.user, name) for name in ("host", "user", "process", "purpose")}
    return {
        "session": contender.session,
        "shared": contender.shared,
        **facts,
        "by": described_user(contender.user),
        "since": moment(contender.since),
    }


def described_user(user: LockUser) -> str:
    """Return who holds a lock or waits for it: user, host, process and purpose."""
    who = f"{user.user} on {user.host}, process {user.process}" if user.host else ""
    return f"{who} ({user.purpose})" if user.purpose else who


def semaphore_holders_hint(semaphore: str) -> str:
    """Return how to see the holders of a semaphore that is shared with Consul's clients."""
    get = shell_command("coordctl kv get {}", f"{semaphore}/.lock")
    return f"`{get}` shows the sessions that hold it"


def described_session(session: SessionInfo | None) -> str:
    """Describe a holder that has no user details, because it is a Consul client or an earlier
    version."""
    return "" if session is None else _name_and_node(session.name, session.node)


def _name_and_node(name: str, node: str) -> str:
    return f"{name} on {node}".strip() if node else name
