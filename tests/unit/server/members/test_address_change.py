"""Tests how the leader updates members' addresses to those at which they are reached."""

from itertools import permutations, product

import msgspec
import pytest

from coordd.raft.events import MoveServer
from coordd.resolver.hosts import Resolver
from coordd.server.members.address_change import due
from coordd.types import Member, ServerId
from tests.support.server.builders import key, sid

NAMES = {"s2": "10.0.0.9", "old": "10.0.0.2"}


def member(number: int, raft_address: str = "", client_address: str = "") -> Member:
    raft_address = raft_address or f"10.0.0.{number}:8310"
    client_address = client_address or f"{raft_address.rpartition(':')[0]}:8311"
    return Member(sid(f"s{number}"), raft_address, client_address, key(f"s{number}"), voter=True)


def look_up(address: str) -> tuple[str, ...]:
    host, _, port = address.partition(":")
    return (f"{NAMES[host]}:{port}",)


def change(known: Member, observed: str, announced: str = "", client: str = "") -> MoveServer | None:
    """Return the move that is due for s2, while s1 and s3 keep their addresses."""
    members = [member(1), known, member(3)]
    addresses = {peer.id: peer.raft_address for peer in members} | {known.id: observed}
    resolver = Resolver(look_up=look_up, start=lambda work: work())
    return due(
        members,
        lambda peer: addresses[peer.id],
        lambda peer: (announced, client) if peer.id == known.id else ("", ""),
        resolver,
    )


@pytest.mark.parametrize(
    ("known", "observed", "announced", "moved"),
    [
        ("10.0.0.2:8310", "10.0.0.2:8310", "", None),
        ("10.0.0.2:8310", "", "10.0.0.9:8310", None),  # not reached yet
        ("10.0.0.2:8310", "10.0.0.9:8310", "", ("10.0.0.9:8310", "10.0.0.9:8311")),
        ("10.0.0.2:8310", "10.0.0.9:8310", "10.0.0.9:8310", ("10.0.0.9:8310", "10.0.0.9:8311")),
        ("10.0.0.2:8310", "10.0.0.9:8310", "s2:8310", ("s2:8310", "s2:8311")),
        ("10.0.0.2:8310", "10.0.0.2:8310", "s2:8310", None),  # its name does not resolve to that address yet
        ("10.0.0.2:8310", "10.0.0.2:8310", "old:8310", ("old:8310", "old:8311")),
        ("s2:8310", "10.0.0.9:8310", "s2:8310", None),
        ("old:8310", "10.0.0.9:8310", "", ("10.0.0.9:8310", "10.0.0.9:8311")),
        ("10.0.0.2:8310", "10.0.0.3:8310", "", None),  # s3 has that address
        ("10.0.0.2:8310", "[fd00::2]:8310", "", ("[fd00::2]:8310", "[fd00::2]:8311")),
    ],
)
def test_member_moves_to_where_it_is_reached(
    known: str, observed: str, announced: str, moved: tuple[str, str] | None
) -> None:
    move = change(member(2, known), observed, announced)
    assert move == (MoveServer(sid("s2"), *moved) if moved else None)


def test_client_address_on_another_host_stays() -> None:
    known = member(2, client_address="192.0.2.2:9000")
    assert change(known, "10.0.0.9:8310") == MoveServer(sid("s2"), "10.0.0.9:8310", "192.0.2.2:9000")


@pytest.mark.parametrize(
    ("client", "expected"),
    [
        ("10.0.0.2:8311", None),
        ("10.0.0.2:9311", "10.0.0.2:9311"),
        ("0.0.0.0:9311", "10.0.0.2:9311"),  # only the port counts
        ("192.0.2.2:9000", "192.0.2.2:9000"),
        ("s2:8311", "s2:8311"),
        ("10.0.0.3:8311", None),  # s3 has that address
    ],
)
def test_client_address_follows_the_servers_announcement(client: str, expected: str | None) -> None:
    """After a port change in its file, clients could otherwise not find this server as the leader."""
    moved = change(member(2), "10.0.0.2:8310", client=client)
    assert moved == (MoveServer(sid("s2"), "10.0.0.2:8310", expected) if expected else None)


def test_forwarded_client_port_is_kept() -> None:
    assert change(member(2, client_address="192.0.2.2:9000"), "10.0.0.2:8310", client="0.0.0.0:8311") is None


def settle(members: list[Member], hosts: dict[ServerId, int]) -> list[Member]:
    """Make all moves that are due. `hosts` has the host of each running member; the others are down."""

    def address_of(peer: Member) -> str:
        return f"10.0.0.{hosts[peer.id]}:8310" if peer.id in hosts else ""

    resolver = Resolver(look_up=look_up, start=lambda work: work())
    for _ in range(2 * len(members)):
        move = due(members, address_of, lambda _: ("", ""), resolver, is_down=lambda s: s not in hosts)
        if move is None:
            return members
        new = {"raft_address": move.raft_address, "client_address": move.client_address}
        members = [msgspec.structs.replace(peer, **new) if peer.id == move.server else peer for peer in members]
    raise AssertionError("the moves do not end")


def test_no_restart_at_shuffled_addresses_leaves_two_members_at_one() -> None:
    members = [member(number) for number in (1, 2, 3, 4)]
    for order, running in product(permutations(range(1, 6), 4), ((0, 1), (1, 3), (0, 2, 3), (0, 1, 2, 3))):
        hosts = {members[position].id: order[position] for position in running}
        settled = settle(members, hosts)
        assert len({address for peer in settled for address in (peer.raft_address, peer.client_address)}) == 8
        assert all(peer.raft_address == f"10.0.0.{hosts[peer.id]}:8310" for peer in settled if peer.id in hosts)
