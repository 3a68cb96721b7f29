"""/v1/coordd/locks: lists lock holders, including those of Consul's API, and force-releases locks.

    PUT /v1/coordd/locks/release    {"Name": "app/leader", "Key": true, "Reason": "its host is down"}

The servers authorize both with the caller's token. The holder receives the reason if its client
supports that (`coordd/state/locks/forced_release.py`). The response is false if the lock is no
longer held, as when two operators release it at once. With `Token`, or `Session` for a key, it is also
false if the lock has another holder. A token without `operator:write` must name the holder in that way.
"""

import msgspec

from coordd.messages.command import Done
from coordd.messages.lock import ForceLockRelease, LockGrant
from coordd.messages.query import ListLocks, LockInfo, Locks
from coordd_agent.consul.endpoint import Endpoint, Json, Read, Request, Write
from coordd_agent.httpserver.errors import HttpError


class _Release(msgspec.Struct, rename="pascal"):
    name: str
    reason: str
    key: bool = False
    token: int = 0
    session: str | None = None


def _list(request: Request) -> Read:
    return Read(ListLocks(keys=True, semaphores=True), _shown)


def _shown(result: Locks) -> Json:
    return map(_lock, result.locks)


def _lock(lock: LockInfo) -> Json:
    purpose = lock.holders[0].user.purpose if lock.holders else ""
    return {
        "Name": lock.name,
        "Key": lock.key,
        "Holder": lock.holder,
        "HolderName": lock.session_name,
        "HolderNode": lock.session_node,
        "Token": lock.token,
        "Waiters": [waiter.session for waiter in lock.waiters],
        **({"Purpose": purpose} if purpose else {}),
    }


def _release(request: Request) -> Write[bool]:
    payload = request.decoded(_Release)
    if payload.session and not payload.key:
        raise HttpError(400, "Session requires Key: select the holder of a lock by its Token")
    # An unset variable in a script must not release the key from any holder.
    if payload.key and payload.session == "":
        raise HttpError(400, "Invalid Session: expected the id of the key's holder; omit the field for any holder")
    return Write(
        ForceLockRelease(payload.name, payload.reason, payload.token, payload.key, payload.session or ""), _had_holder
    )


def _had_holder(done: Done | LockGrant) -> bool:
    return isinstance(done, Done) and done.ok


ENDPOINTS = (
    Endpoint("GET", "/v1/coordd/locks", _list, "Locks, and keys locked through Consul's API, with holders and waiters"),
    Endpoint("PUT", "/v1/coordd/locks/release", _release, "Take a lock from its holder, with a reason", takes=_Release),
)
