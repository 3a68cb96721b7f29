"""Helpers that give a leader's harness further members."""

from typing import Any

import msgspec

from coordd.messages.client import ClusterHealth, HealthRequest
from coordd.raft.events import AddServer, ChangeRequested
from coordd.raft.output import Accepted
from coordd.types import Member, ServerId
from tests.support.server.builders import expect
from tests.support.server.harness import RequestHarness, member


def at(server: ServerId, host: str) -> Member:
    return msgspec.structs.replace(
        member(server, voter=False), raft_address=f"{host}:8310", client_address=f"{host}:8311"
    )


def enter(server: RequestHarness, new: Member, replaced: ServerId | None = None, **fields: Any) -> None:
    """Add a member through the core, without the checks of `add-peer`."""
    change = AddServer(msgspec.structs.replace(new, **fields), replaced)
    expect(Accepted, server.node.change(ChangeRequested(change), server.now))
    server.advance(0.5)


def names(server: RequestHarness, *, voters: bool = False) -> list[str]:
    return [peer.name for peer in server.node.members if peer.voter or not voters]


def advice(server: RequestHarness) -> str:
    return "\n".join(expect(ClusterHealth, server.request(HealthRequest())).advice)


def silence(server: RequestHarness, peer: ServerId, seconds: float) -> None:
    """Make a peer unreachable, as if it had been so for this long."""
    leading = server.node.raft.replica.leading
    assert leading is not None
    server.links.unreachable.add(peer)
    leading.peers[peer].contact = server.now - seconds
    server.advance(0.1)
