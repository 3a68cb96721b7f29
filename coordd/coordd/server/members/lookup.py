"""Finds members by name or by address. Neither is an identity: a server's replacement may have both."""

from collections.abc import Iterable, Sequence

from coordd.errors import ConflictError, NotFoundError
from coordd.resolver.hosts import Resolver
from coordd.types import Configuration, Member


def find_member(configuration: Configuration | None, name: str) -> Member:
    """Return the member with this name or id. Raises: NotFoundError, ConflictError if the name is
    ambiguous."""
    members, leaving = (configuration.members, configuration.leaving) if configuration else ((), ())
    matches = [member for member in members if name in (member.id, member.name)]
    matches = [member for member in matches if member.id not in leaving] or matches
    if not matches:
        raise NotFoundError(f"no server {name} in the configuration")
    if len(matches) > 1:
        ids = " or ".join(f"{m.id} ({'voter' if m.voter else 'learner'} at {m.raft_address})" for m in matches)
        raise ConflictError(f"the name {name} is ambiguous, so nothing was changed: use {ids}")
    return matches[0]


def aliases(members: Iterable[Member]) -> set[str]:
    """Return the ids, names and Raft addresses of these members."""
    return {alias for member in members for alias in (member.id, member.name, member.raft_address)}


def unique_name(member: Member, members: Iterable[Member]) -> str:
    """Return the member's name for a command, or its id if the name is ambiguous."""
    return member.id if any(other.name == member.name and other.id != member.id for other in members) else member.name


def shared_address(member: Member, addresses: Iterable[str], resolver: Resolver) -> str:
    """Return the first of these addresses that the member has too, or "". Host names are compared
    by what they resolve to, as far as that is known."""

    def forms(address: str) -> set[str]:
        return {address, *resolver.addresses(address)}

    own = forms(member.raft_address) | forms(member.client_address)
    return next((address for address in addresses if not own.isdisjoint(forms(address))), "")


def occupants(members: Sequence[Member], name: str, addresses: Sequence[str], resolver: Resolver) -> list[Member]:
    """Return the members that a new server with this name and these addresses has to replace,
    besides those with its name. A voter that one of them is about to replace goes with it, and is
    left out."""
    rivals = [member for member in members if member.name == name or shared_address(member, addresses, resolver)]
    inherited = {member.replaces for member in rivals if not member.is_departing}
    return [member for member in rivals if member.name != name and member.id not in inherited]
