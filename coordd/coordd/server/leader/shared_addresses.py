"""Detects members that have the same address, and removes the one that is gone. Pure functions.

The leader adds no server at a member's address, but earlier releases did, and DNS can point two
names at one host.

A silent member is removed if a healthy one has its Raft address. Names that only resolve to the same
address get advice instead: a DNS record may be stale while its server restarts elsewhere.
"""

from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import NamedTuple

from coordd.messages.autopilot import Autopilot
from coordd.processes.advice import shell_command
from coordd.raft.events import RemoveServers
from coordd.resolver.hosts import Resolver
from coordd.server.leader.auto_join import SILENT_S
from coordd.server.leader.autopilot import MIN_VOTERS, Advice, Server, is_stable
from coordd.server.members.lookup import shared_address, unique_name
from coordd.types import Member


class SharedAddress(NamedTuple):
    address: str
    members: tuple[Member, Member]


def find_shared(members: Sequence[Member], resolver: Resolver) -> list[SharedAddress]:
    """Return the pairs of members with a common address, except a replacement that is under way."""
    shared = []
    for first, second in combinations(members, 2):
        is_replacement = any(new.promote and new.replaces == old.id for old, new in ((first, second), (second, first)))
        address = shared_address(first, (second.raft_address, second.client_address), resolver)
        if address and not is_replacement and first.public_key != second.public_key:
            shared.append(SharedAddress(address, (first, second)))
    return shared


def resolve_shared(shared: Sequence[SharedAddress], servers: Sequence[Server], settings: Autopilot) -> Iterator[Advice]:
    """Advise on each pair. `servers` is the leader's view of all members."""
    by_id = {server.id: server for server in servers}
    for address, pair in shared:
        live, gone = sorted(pair, key=lambda member: by_id[member.id].silent)
        problem = f"{unique_name(pair[0], pair)} and {unique_name(pair[1], pair)} both have the address {address}"
        if by_id[gone.id].silent < SILENT_S or by_id[live.id].silent >= SILENT_S:
            yield Advice(
                f"{problem}: correct DNS, or the address of one of them with `coordctl operator raft move-peer`"
            )
            continue
        others = [server for server in servers if server.voter and server.id != gone.id]
        has_enough_voters = len(others) >= max(MIN_VOTERS, settings.min_quorum) and all(
            is_stable(server, settings) for server in others
        )
        is_proven = gone.raft_address == live.raft_address and is_stable(by_id[live.id], settings)
        if settings.cleanup_dead_servers and is_proven and (has_enough_voters or not gone.voter):
            yield Advice(f"{problem}: {gone.name} is silent, and is removed", RemoveServers((gone.id,)))
        else:
            is_ambiguous = sum(server.name == gone.name for server in servers) > 1
            command = shell_command("coordctl operator raft remove-peer {}", gone.id if is_ambiguous else gone.name)
            yield Advice(
                f"{problem}: if {gone.name} is permanently lost, type `{command}`; otherwise correct its address"
            )
