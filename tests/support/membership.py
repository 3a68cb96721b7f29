"""Decides whether a list of members shows the effect of an operator's request."""

from collections.abc import Sequence

from coordd.messages.client import (
    AddServerRequest,
    ChangeKeyRequest,
    MoveServerRequest,
    RemoveServersRequest,
    ServerInfo,
    TransferRequest,
)
from coordd.types import server_name

MembershipChange = AddServerRequest | ChangeKeyRequest | MoveServerRequest | RemoveServersRequest | TransferRequest


def has_taken_effect(change: MembershipChange, before: Sequence[ServerInfo], after: Sequence[ServerInfo]) -> bool:
    """Compare the members before the first attempt of a request with those after the last."""

    def named(name: str) -> list[ServerInfo]:
        return [member for member in after if name in (member.id, server_name(member.id))]

    match change:
        case AddServerRequest():
            # A server with an empty disk has the name, addresses and key of the member that it replaces.
            replaced = {member.id for member in before if change.replaces}
            wanted = change.raft_address, change.client_address, change.public_key
            return any(
                (member.raft_address, member.client_address, member.public_key) == wanted and member.id not in replaced
                for member in named(change.name)
            )
        case RemoveServersRequest():
            existing = {name for member in before for name in (member.id, server_name(member.id))}
            return {*change.servers} <= existing and not any(map(named, change.servers))
        case MoveServerRequest():
            return any(
                change.raft_address in ("", member.raft_address)
                and change.client_address in ("", member.client_address)
                for member in named(change.server)
            )
        case ChangeKeyRequest():
            return any(change.public_key == (member.next_key or member.public_key) for member in named(change.server))
        case TransferRequest():
            return any(member.leader for member in named(change.server))
