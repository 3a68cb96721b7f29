"""Change the addresses of a server in the replicated configuration, after they have changed.

Once the leader has been connected to a member at another address for a second, under its known key
(`peers/addresses.py`), it proposes that, as an operator's `move-peer` does. If the member gives its own
address as a host name, the name is stored, so that the next move needs no change.

Each server tells where clients reach it. If it listens at all addresses of its host, only the port
counts, and the host is that of its Raft address.
"""

from collections.abc import Callable, Iterable

from coordd.raft.events import MoveServer
from coordd.resolver.hosts import Resolver, is_numeric, means_all
from coordd.types import Member


def due(
    members: Iterable[Member],
    place_of: Callable[[Member], str],
    said_by: Callable[[Member], tuple[str, str]],
    resolver: Resolver,
    *,
    with_names: bool,
) -> MoveServer | None:
    """Return the first change that is due.

    - `place_of` returns the numeric Raft address at which a member is reached, or "".
    - `said_by` returns the Raft address and the client address that a member gives itself, or "".
    - `with_names` tells whether all servers can resolve host names.
    """
    members = tuple(members)
    for member in members:
        said_raft, said_client = said_by(member)
        raft = _raft_address(member.raft_address, place_of(member), said_raft, resolver, with_names)
        client = _client_address(member, raft, said_client if with_names or is_numeric(said_client) else "")
        taken = {
            address for one in members if one.id != member.id for address in (one.raft_address, one.client_address)
        }
        changed = (raft, client) != (member.raft_address, member.client_address)
        if changed and raft != client and not taken & {raft, client}:
            return MoveServer(member.id, raft, client)
    return None


def _raft_address(known: str, place: str, said: str, resolver: Resolver, with_names: bool) -> str:
    if place and said and place in resolver.addresses(said) and (with_names or is_numeric(said)):
        return said
    return known if not place or place in resolver.addresses(known) else place


def _client_address(member: Member, raft: str, said: str) -> str:
    """Return where clients reach a member whose Raft address is `raft` now."""
    if said and not means_all(said):
        return said
    host, _, port = member.client_address.rpartition(":")
    if host != member.raft_address.rpartition(":")[0]:
        return member.client_address  # an operator has given it a way of its own
    return f"{raft.rpartition(':')[0]}:{said.rpartition(':')[2] or port}"
