"""Online rotation of a server's key pair. Pure functions.

1. An operator sends the new public key to the leader, which logs it as the member's `next_key`.
   The other servers accept the member under both keys, and try both to reach it.
2. The operator puts the new pair into the server's key file and restarts the server. It may start
   with either key.
3. The leader receives the restarted server's hello under the new key, and makes that the member's
   only key. Once this is committed, the old pair is rejected.

The operator may pause between steps, or cancel by announcing the old key again. A server whose key
was stolen is safe only after step 3, so proof of the new pair completes the rotation immediately.

Agents and clients generate a key pair per run. They learn both keys of a server from the server
list, and try the other if a handshake fails.
"""

from collections.abc import Callable, Collection, Iterable

import msgspec

from coordd.errors import ConflictError
from coordd.raft.events import ChangeKey
from coordd.types import Member, ServerId


def keys_of(member: Member) -> tuple[str, ...]:
    """Return all keys under which a member is accepted."""
    return (member.public_key, member.next_key) if member.next_key else (member.public_key,)


def under_each_key(member: Member) -> list[Member]:
    """Return the member once for each of its keys. Each copy has only that key."""
    return [msgspec.structs.replace(member, public_key=key, next_key=msgspec.UNSET) for key in keys_of(member)]


def require_free(others: Iterable[Member], key: str) -> None:
    """Raise ConflictError if the key belongs to one of these members."""
    for member in others:
        if key in keys_of(member):
            raise ConflictError(f"that public key belongs to server {member.name}: generate a new key pair")


def announced(members: Iterable[Member], server: ServerId, key: str) -> ChangeKey:
    """Return the change for step 1. Announcing the current key cancels a rotation. Raises:
    ConflictError."""
    by_id = {member.id: member for member in members}
    member = by_id.pop(server)
    require_free(by_id.values(), key)
    return ChangeKey(server, member.public_key, "" if key == member.public_key else key)


def awaited(
    members: Iterable[Member], server: ServerId, informed: Collection[ServerId], down: Collection[ServerId]
) -> list[Member]:
    """Return the members that must learn the new key before `server` restarts with it.

    A member that is down asks the others for their keys when it starts, so it is not waited for.
    But if it is itself restarting for a rotation, a second restart could cost the quorum, and further
    ones leave it no peer whose key it knows. A server that is down itself waits for no other: its
    start can only help.
    """
    if server in down:
        return []
    return [
        member
        for member in members
        if member.id not in informed
        and (member.next_key or (member.id not in down and (member.voter or member.id == server)))
    ]


def completed(members: Iterable[Member], key_in_use: Callable[[Member], str | None]) -> ChangeKey | None:
    """Return the change for step 3, if one is due. `key_in_use` returns the key with which a member
    has authenticated to this leader in its current boot."""
    for member in members:
        if member.next_key and key_in_use(member) == member.next_key:
            return ChangeKey(member.id, member.next_key)
    return None
