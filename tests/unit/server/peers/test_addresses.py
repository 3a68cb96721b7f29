"""Tests that peers are tried at every address of their names and at their observed address, and reported if unreachable."""

import pytest

from coordd.errors import ConfigError
from coordd.resolver.hosts import Resolver
from coordd.server.peers.addresses import PeerAddresses


class AddressFixture:
    """`PeerAddresses` with fake DNS, connections and clock. The contacts are s2 and s3, whose keys are their names."""

    def __init__(self, **known: tuple[str, ...]) -> None:
        self.known, self.now = known, 0.0
        self.up: set[str] = set()
        self.refused: set[str] = set()
        self.contacts = {"s2": "s2:1", "s3": "s3:1"}
        self.listed: dict[str, list[str]] = {}
        self.addresses = PeerAddresses(
            Resolver(look_up=self._look_up, clock=lambda: self.now, start=lambda work: work())
        )
        self.current = self.addresses.find(self.contacts, self.up)
        self.reports: list[tuple[str, str, str]] = []

    def _look_up(self, address: str) -> tuple[str, ...]:
        host, _, port = address.partition(":")
        if not (hosts := self.known.get(host)):
            raise ConfigError(f"the name {host} can't be resolved")
        return tuple(f"{number}:{port}" for number in hosts)

    def advance(self, seconds: float, up: str = "") -> None:
        """Advance the clock, with the servers in `up` connected."""
        self.up = set(up.split())
        for _ in range(round(10 * seconds)):
            self.now += 0.1
            if self.addresses.run_once(self.up, self.refused, self.now):
                self.current = self.addresses.find(self.contacts, self.up, self.listed)
            self.reports += [(peer.key, peer.reason, peer.advice) for peer in self.addresses.unreachable(self.now)]


def test_unreachable_server_is_tried_at_every_address_of_its_name() -> None:
    fixture = AddressFixture(s2=("10.0.0.2", "10.0.0.3"), s3=("10.0.0.2", "10.0.0.3"))
    assert fixture.current == {"s2": "10.0.0.2:1", "s3": "10.0.0.2:1"}
    fixture.advance(1.5, up="s2")
    assert fixture.current == {"s2": "10.0.0.2:1", "s3": "10.0.0.3:1"}
    fixture.known["s3"] = ("10.0.0.9",)  # it has moved
    fixture.advance(3, up="s2")
    assert fixture.current["s3"] == "10.0.0.9:1"


def test_slow_handshake_gets_time_before_the_next_address_is_tried() -> None:
    """A handshake with a busy or remote host takes two seconds, and each address change restarts it."""
    fixture = AddressFixture(s2=("10.0.0.2",), s3=("10.0.0.3", "fd00::3"))
    since, longest = 0.0, 0.0
    for _ in range(200):
        before = fixture.current["s3"]
        fixture.advance(0.1, up="s2")
        since = since if fixture.current["s3"] == before else fixture.now
        longest = max(longest, fixture.now - since)
    assert longest > 2.5


def test_established_connection_survives_a_dns_change() -> None:
    fixture = AddressFixture(s2=("10.0.0.2",), s3=("10.0.0.3",))
    fixture.advance(0.1, up="s2 s3")
    fixture.known |= {"s2": ("10.0.0.8",), "s3": ("10.0.0.9",)}
    fixture.advance(40, up="s2")
    fixture.addresses._resolver.choose("s2:2")  # a lookup for a client
    fixture.advance(1, up="s2")
    assert fixture.current == {"s2": "10.0.0.2:1", "s3": "10.0.0.9:1"}


def test_another_known_address_is_used_at_once() -> None:
    fixture = AddressFixture(s2=("10.0.0.2",), s3=("10.0.0.3",))
    fixture.advance(1, up="s2 s3")
    fixture.contacts["s2"] = "10.0.0.7:1"
    assert fixture.addresses.find(fixture.contacts, fixture.up)["s2"] == "10.0.0.7:1"


def test_moved_server_is_tried_at_its_observed_address() -> None:
    fixture = AddressFixture(s2=("10.0.0.2",), s3=("10.0.0.3",))
    fixture.addresses.seen("s2", "10.0.0.9")
    fixture.addresses.seen("s3", "fd00::9")
    assert fixture.current["s2"] == "10.0.0.2:1"
    fixture.advance(1.5)
    assert fixture.current == {"s2": "10.0.0.9:1", "s3": "[fd00::9]:1"}
    fixture.advance(60, up="s2 s3")
    assert fixture.current["s2"] == "10.0.0.9:1"
    fixture.advance(1.5)  # back at its known address
    assert fixture.current["s2"] == "10.0.0.2:1"


def test_moved_server_is_tried_by_its_name_in_the_file() -> None:
    """The cluster still has its previous address."""
    fixture = AddressFixture(s2=("10.0.0.2",), s3=("10.0.0.3",))
    fixture.contacts = {"s2": "10.0.0.9:1", "s3": "10.0.0.3:1"}
    fixture.listed = {"s2": ["s2:1"], "s3": ["s3:1"]}
    fixture.current = fixture.addresses.find(fixture.contacts, fixture.up, fixture.listed)
    assert fixture.current["s2"] == "10.0.0.9:1"
    fixture.advance(1.5, up="s3")
    assert fixture.current == {"s2": "10.0.0.2:1", "s3": "10.0.0.3:1"}


@pytest.mark.parametrize("outage_s", range(1, 20))
def test_server_that_sends_from_its_known_host_is_tried_there_at_once(outage_s: int) -> None:
    fixture = AddressFixture(s2=("10.0.0.2",), s3=("10.0.0.3",))
    fixture.listed = {"s2": ["10.0.0.7:1", "10.0.0.8:1"]}  # an outdated `join`
    fixture.addresses.find(fixture.contacts, fixture.up, fixture.listed)
    for _ in range(2):
        fixture.advance(outage_s, up="s3")
        fixture.addresses.seen("s2", "10.0.0.2")
        fixture.advance(0.1, up="s3")
        assert fixture.current["s2"] == "10.0.0.2:1"
        fixture.advance(1, up="s2 s3")


def test_server_that_keeps_sending_is_still_tried_at_its_other_addresses() -> None:
    """It sends from its known host, but listens elsewhere."""
    fixture = AddressFixture(s2=("10.0.0.2",), s3=("10.0.0.3",))
    fixture.listed = {"s2": ["10.0.0.7:1", "10.0.0.2:9"]}
    fixture.addresses.find(fixture.contacts, fixture.up, fixture.listed)
    tried = set()
    for _ in range(10):
        fixture.addresses.seen("s2", "10.0.0.2")
        fixture.advance(0.5, up="s3")
        tried.add(fixture.current["s2"])
    assert tried == {"10.0.0.2:1", "10.0.0.7:1", "10.0.0.2:9"}


def test_known_address_gets_a_whole_attempt_after_a_hello() -> None:
    fixture = AddressFixture(s2=("[fd00::2]", "10.0.0.2"), s3=("10.0.0.3",))
    fixture.advance(1.9, up="s3")
    assert fixture.current["s2"] == "10.0.0.2:1"
    fixture.addresses.seen("s2", "fd00::2")
    fixture.advance(0.9, up="s3")
    assert fixture.current["s2"] == "[fd00::2]:1"


@pytest.mark.parametrize("source", ["10.0.0.2", "10.0.0.8"], ids=["the same host", "an unknown host"])
def test_hello_does_not_interrupt_an_attempt_at_another_port(source: str) -> None:
    fixture = AddressFixture(s2=("10.0.0.2",), s3=("10.0.0.3",))
    fixture.listed = {"s2": ["10.0.0.2:9"]}
    fixture.addresses.find(fixture.contacts, fixture.up, fixture.listed)
    fixture.advance(1.5, up="s3")
    fixture.addresses.seen("s2", source)
    fixture.advance(0.1, up="s3")
    assert fixture.current["s2"] == "10.0.0.2:9"


def test_hello_does_not_close_a_briefly_congested_connection() -> None:
    fixture = AddressFixture(s2=("10.0.0.2", "10.0.0.7"), s3=("10.0.0.3",))
    fixture.advance(1.5, up="s3")
    fixture.advance(5, up="s2 s3")
    fixture.addresses.seen("s2", "10.0.0.2")
    fixture.advance(0.5, up="s3")
    assert fixture.current["s2"] == "10.0.0.7:1"


def test_name_that_resolves_late_is_used() -> None:
    fixture = AddressFixture(s2=("10.0.0.2",))
    fixture.advance(8, up="s2")
    assert fixture.current["s3"] == ""
    fixture.known["s3"] = ("10.0.0.3",)
    fixture.advance(2, up="s2")
    assert fixture.current["s3"] == "10.0.0.3:1"
    assert fixture.reports == []


def test_only_candidate_is_tried_if_the_name_does_not_resolve() -> None:
    fixture = AddressFixture()
    fixture.listed = {"s3": ["10.0.0.3:1"]}
    fixture.addresses.find(fixture.contacts, fixture.up, fixture.listed)
    fixture.advance(5)
    for host in ("10.0.0.2", "10.0.0.9"):
        fixture.addresses.seen("s2", host)
        fixture.advance(4)
        assert fixture.current == {"s2": f"{host}:1", "s3": "10.0.0.3:1"}


def test_dns_change_during_a_connection_is_used_after_its_loss() -> None:
    fixture = AddressFixture(s2=("10.0.0.2",), s3=("10.0.0.3",))
    fixture.known["s2"] = ("10.0.0.8",)
    fixture.advance(40, up="s2 s3")
    fixture.addresses._resolver.choose("s2:2")  # a lookup for a client
    fixture.advance(1, up="s2 s3")
    fixture.advance(1.5, up="s3")
    assert fixture.current["s2"] == "10.0.0.8:1"


def test_address_is_stable_after_a_second() -> None:
    fixture = AddressFixture(s2=("10.0.0.2",), s3=("10.0.0.3",))
    fixture.advance(0.5, up="s2")
    assert fixture.addresses.stable_address("s2", fixture.now) == ""
    fixture.advance(1, up="s2")
    assert fixture.addresses.stable_address("s2", fixture.now) == "10.0.0.2:1"
    assert fixture.addresses.stable_address("s3", fixture.now) == ""
    assert fixture.addresses.stable_address("s9", fixture.now) == ""
    fixture.advance(0.1)
    assert fixture.addresses.stable_address("s2", fixture.now) == ""


def test_unreachable_server_is_logged_once_with_advice() -> None:
    fixture = AddressFixture(s2=("10.0.0.2",))
    fixture.advance(60)
    (two, why_two, do_two), (three, why_three, do_three) = sorted(fixture.reports)
    assert (two, why_two) == ("s2", "no response from 10.0.0.2:1")
    assert "move-peer" in do_two
    assert (three, why_three) == ("s3", "the name s3 can't be resolved")
    assert "DNS" in do_three
    fixture.known["s3"] = ("10.0.0.3",)
    fixture.advance(30, up="s2 s3")
    fixture.reports = []
    fixture.refused = {"s3"}  # another host has its address now
    fixture.advance(60, up="s2")
    ((three, why, _),) = fixture.reports
    assert why == "the peer at 10.0.0.3:1 has a different key, does not know this server's key, or is not coordd"
