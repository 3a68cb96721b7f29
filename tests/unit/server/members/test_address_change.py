"""The configuration learns by itself where servers are."""

import pytest

from coordd.raft.events import MoveServer
from coordd.resolver.hosts import Resolver
from coordd.server.members.address_change import due
from coordd.types import Member
from tests.unit.server.builders import key, sid

NAMES = {"s2": "10.0.0.9", "old": "10.0.0.2"}


def member(number: int, raft_address: str = "", client_address: str = "") -> Member:
    raft_address = raft_address or f"10.0.0.{number}:8310"
    client_address = client_address or f"{raft_address.rpartition(':')[0]}:8311"
    return Member(sid(f"s{number}"), raft_address, client_address, key(f"s{number}"), voter=True)


def look_up(address: str) -> tuple[str, ...]:
    host, _, port = address.partition(":")
    return (f"{NAMES[host]}:{port}",)


def change(
    known: Member, place: str, said: str = "", client: str = "", *, with_names: bool = True
) -> MoveServer | None:
    """For s2, beside s1 and s3, which stay."""
    members = [member(1), known, member(3)]
    places = {one.id: one.raft_address for one in members} | {known.id: place}
    resolver = Resolver(look_up=look_up, start=lambda work: work())
    return due(
        members,
        lambda one: places[one.id],
        lambda one: (said, client) if one.id == known.id else ("", ""),
        resolver,
        with_names=with_names,
    )


@pytest.mark.parametrize(
    ("known", "place", "said", "moved"),
    [
        ("10.0.0.2:8310", "10.0.0.2:8310", "", None),
        ("10.0.0.2:8310", "", "10.0.0.9:8310", None),  # nobody has reached it
        ("10.0.0.2:8310", "10.0.0.9:8310", "", ("10.0.0.9:8310", "10.0.0.9:8311")),
        ("10.0.0.2:8310", "10.0.0.9:8310", "10.0.0.9:8310", ("10.0.0.9:8310", "10.0.0.9:8311")),
        ("10.0.0.2:8310", "10.0.0.9:8310", "s2:8310", ("s2:8310", "s2:8311")),
        ("10.0.0.2:8310", "10.0.0.2:8310", "s2:8310", None),  # its name does not lead there yet
        ("10.0.0.2:8310", "10.0.0.2:8310", "old:8310", ("old:8310", "old:8311")),
        ("s2:8310", "10.0.0.9:8310", "s2:8310", None),
        ("old:8310", "10.0.0.9:8310", "", ("10.0.0.9:8310", "10.0.0.9:8311")),
        ("10.0.0.2:8310", "10.0.0.3:8310", "", None),  # s3 has that address
        ("10.0.0.2:8310", "[fd00::2]:8310", "", ("[fd00::2]:8310", "[fd00::2]:8311")),
    ],
)
def test_a_member_moves_to_where_it_is_reached(
    known: str, place: str, said: str, moved: tuple[str, str] | None
) -> None:
    found = change(member(2, known), place, said)
    assert found == (MoveServer(sid("s2"), *moved) if moved else None)


def test_names_wait_until_all_servers_can_resolve_them() -> None:
    known = member(2)
    assert change(known, "10.0.0.2:8310", "old:8310", with_names=False) is None
    found = change(known, "10.0.0.9:8310", "s2:8310", with_names=False)
    assert found == MoveServer(sid("s2"), "10.0.0.9:8310", "10.0.0.9:8311")


def test_a_client_address_on_another_host_stays() -> None:
    known = member(2, client_address="192.0.2.2:9000")
    assert change(known, "10.0.0.9:8310") == MoveServer(sid("s2"), "10.0.0.9:8310", "192.0.2.2:9000")


@pytest.mark.parametrize(
    ("client", "found"),
    [
        ("10.0.0.2:8311", None),
        ("10.0.0.2:9311", "10.0.0.2:9311"),
        ("0.0.0.0:9311", "10.0.0.2:9311"),  # only the port counts
        ("192.0.2.2:9000", "192.0.2.2:9000"),
        ("s2:8311", "s2:8311"),
        ("10.0.0.3:8311", None),  # s3 has that address
    ],
)
def test_clients_are_sent_where_the_server_answers_them(client: str, found: str | None) -> None:
    """Its port was changed in its file. Otherwise no client finds the cluster once this server leads."""
    moved = change(member(2), "10.0.0.2:8310", client=client)
    assert moved == (MoveServer(sid("s2"), "10.0.0.2:8310", found) if found else None)


def test_a_port_that_an_operator_forwards_stays() -> None:
    assert change(member(2, client_address="192.0.2.2:9000"), "10.0.0.2:8310", client="0.0.0.0:8311") is None


def test_clients_wait_for_names_too() -> None:
    assert change(member(2), "10.0.0.2:8310", client="s2:8311", with_names=False) is None
