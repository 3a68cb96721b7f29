"""Updates the replicated configuration after a server's addresses have changed.

Once the leader has been connected to a member at a new address for a second, under its known key
(`peers/addresses.py`), it proposes that address, like an operator's `move-peer`. If the member
advertises a host name, the name is stored, so that the next move needs no change.

Each server advertises its client address. If it listens on all interfaces, only the port is used,
with the host of its Raft address.

A member may turn up at the address of one that is down, as when containers restart. The absent member
first gets the vacated address, so that no two share one. It keeps its role, and is found again by its
key when it returns.
"""

from collections.abc import Callable, Iterable

from coordd.raft.events import MoveServer
from coordd.resolver.hosts import Resolver, is_numeric, is_wildcard
from coordd.types import Member, ServerId


def due(
    members: Iterable[Member],
    address_of: Callable[[Member], str],
    advertised_by: Callable[[Member], tuple[str, str]],
    resolver: Resolver,
    *,
    with_names: bool,
    is_down: Callable[[ServerId], bool] = lambda server: False,
) -> MoveServer | None:
    """Return the first change that is due.

    - `address_of` returns the numeric Raft address at which a member is reached, or "".
    - `advertised_by` returns the Raft and client addresses that a member advertises, or "".
    - `with_names` is whether all servers can resolve host names.
    """
    wanted: dict[Member, tuple[str, str]] = {}
    for member in members:
        advertised_raft, advertised_client = advertised_by(member)
        raft = _raft_address(member.raft_address, address_of(member), advertised_raft, resolver, with_names)
        client = _client_address(member, raft, advertised_client if with_names or is_numeric(advertised_client) else "")
        wanted[member] = raft, client
    displacement = None
    for member, (raft, client) in wanted.items():
        if (raft, client) == (member.raft_address, member.client_address) or raft == client:
            continue
        owners = [other for other in wanted if other.id != member.id and {raft, client} & {*wanted[other]}]
        if not owners:
            return MoveServer(member.id, raft, client)
        for owner in owners:
            if owner.raft_address == raft != member.raft_address and is_down(owner.id):
                vacated = member.client_address if owner.client_address == client else owner.client_address
                displacement = MoveServer(owner.id, member.raft_address, vacated)
    return displacement


def _raft_address(known: str, reached_at: str, advertised: str, resolver: Resolver, with_names: bool) -> str:
    if (
        reached_at
        and advertised
        and reached_at in resolver.addresses(advertised)
        and (with_names or is_numeric(advertised))
    ):
        return advertised
    return known if not reached_at or reached_at in resolver.addresses(known) else reached_at


def _client_address(member: Member, raft: str, advertised: str) -> str:
    """Return where clients reach a member whose Raft address is `raft` now."""
    if advertised and not is_wildcard(advertised):
        return advertised
    host, _, port = member.client_address.rpartition(":")
    if host != member.raft_address.rpartition(":")[0]:
        return member.client_address  # an operator has set a separate client host
    return f"{raft.rpartition(':')[0]}:{advertised.rpartition(':')[2] or port}"
