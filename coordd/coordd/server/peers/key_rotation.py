"""How a server gets another key pair while the cluster works. Pure functions.

1. An operator tells the leader the new public key. The log then has it beside the one in use, as the
   member's `next_key`. The other servers accept the member under both keys, and try both to reach it.
2. The operator puts the new pair into the server's key file and restarts the server. It may start
   under either key.
3. The leader hears the restarted server's hello under the new key. It then makes this the member's
   only key. As soon as that is committed, the old pair is refused.

The operator may stop between the steps, and announce the old key again to take the new one back. A
server whose key was stolen is safe only after step 3. So the proved use of the new pair alone ends
the change, and nothing delays it.

Agents and clients draw a pair for each run. They learn both keys of a server from the list of
servers, and try the other one if a handshake fails.
"""

from collections.abc import Callable, Iterable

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
            raise ConflictError(f"that public key belongs to server {member.name}: make another pair for this one")


def announced(members: Iterable[Member], server: ServerId, key: str) -> ChangeKey:
    """Return the change for step 1, or one that takes back an earlier announcement if the key is
    the present one. Raises: ConflictError."""
    by_id = {member.id: member for member in members}
    member = by_id.pop(server)
    require_free(by_id.values(), key)
    return ChangeKey(server, member.public_key, "" if key == member.public_key else key)


def completed(members: Iterable[Member], key_in_use: Callable[[Member], str | None]) -> ChangeKey | None:
    """Return the change for step 3, if one is due. `key_in_use` returns the key that a member's
    present run has proved to this leader."""
    for member in members:
        if member.next_key and key_in_use(member) == member.next_key:
            return ChangeKey(member.id, member.next_key)
    return None
