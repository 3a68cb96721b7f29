"""Servers are looked for at all numeric addresses of their names, and where they were heard; who is not found is told once."""

from coordd.errors import ConfigError
from coordd.resolver.hosts import Resolver
from coordd.server.peers.addresses import PeerAddresses


class World:
    """Name servers, connections and a clock. Contacts are s2 and s3, whose keys are their names."""

    def __init__(self, **known: tuple[str, ...]) -> None:
        self.known, self.now = known, 0.0
        self.up: set[str] = set()
        self.refused: set[str] = set()
        self.contacts = {"s2": "s2:1", "s3": "s3:1"}
        self.listed: dict[str, list[str]] = {}
        self.ways = PeerAddresses(Resolver(look_up=self._look_up, clock=lambda: self.now, start=lambda work: work()))
        self.places = self.ways.find(self.contacts, self.up)
        self.reports: list[tuple[str, str, str]] = []

    def _look_up(self, address: str) -> tuple[str, ...]:
        host, _, port = address.partition(":")
        if not (found := self.known.get(host)):
            raise ConfigError(f"the name {host} can't be resolved")
        return tuple(f"{number}:{port}" for number in found)

    def advance(self, seconds: float, up: str = "") -> None:
        """`up`: those that are connected."""
        self.up = set(up.split())
        for _ in range(round(10 * seconds)):
            self.now += 0.1
            if self.ways.turn(self.up, self.refused, self.now):
                self.places = self.ways.find(self.contacts, self.up, self.listed)
            self.reports += [(one.key, one.reason, one.advice) for one in self.ways.unreachable(self.now)]


def test_a_server_that_is_not_reached_is_looked_for_at_all_addresses_of_its_name() -> None:
    harness = World(s2=("10.0.0.2", "10.0.0.3"), s3=("10.0.0.2", "10.0.0.3"))
    assert harness.places == {"s2": "10.0.0.2:1", "s3": "10.0.0.2:1"}
    harness.advance(1.5, up="s2")
    assert harness.places == {"s2": "10.0.0.2:1", "s3": "10.0.0.3:1"}
    harness.known["s3"] = ("10.0.0.9",)  # it has moved
    harness.advance(3, up="s2")
    assert harness.places["s3"] == "10.0.0.9:1"


def test_a_slow_handshake_is_waited_for_although_there_are_other_addresses() -> None:
    """On a busy host, or with a far one, it takes two seconds. Each change of the address begins it anew."""
    harness = World(s2=("10.0.0.2",), s3=("10.0.0.3", "fd00::3"))
    since, longest = 0.0, 0.0
    for _ in range(200):
        before = harness.places["s3"]
        harness.advance(0.1, up="s2")
        since = since if harness.places["s3"] == before else harness.now
        longest = max(longest, harness.now - since)
    assert longest > 2.5


def test_a_connection_that_is_up_stays_whatever_its_name_means_now() -> None:
    harness = World(s2=("10.0.0.2",), s3=("10.0.0.3",))
    harness.advance(0.1, up="s2 s3")
    harness.known |= {"s2": ("10.0.0.8",), "s3": ("10.0.0.9",)}
    harness.advance(40, up="s2")
    harness.ways._resolver.choose("s2:2")  # for a client that wants to know
    harness.advance(1, up="s2")
    assert harness.places == {"s2": "10.0.0.2:1", "s3": "10.0.0.9:1"}


def test_another_known_address_is_used_at_once() -> None:
    harness = World(s2=("10.0.0.2",), s3=("10.0.0.3",))
    harness.advance(1, up="s2 s3")
    harness.contacts["s2"] = "10.0.0.7:1"
    assert harness.ways.find(harness.contacts, harness.up)["s2"] == "10.0.0.7:1"


def test_a_server_that_has_moved_is_found_where_it_was_heard() -> None:
    harness = World(s2=("10.0.0.2",), s3=("10.0.0.3",))
    harness.ways.seen("s2", "10.0.0.9")
    harness.ways.seen("s3", "fd00::9")
    assert harness.places["s2"] == "10.0.0.2:1"
    harness.advance(1.5)
    assert harness.places == {"s2": "10.0.0.9:1", "s3": "[fd00::9]:1"}
    harness.advance(60, up="s2 s3")
    assert harness.places["s2"] == "10.0.0.9:1"
    harness.advance(1.5)  # back at its known address
    assert harness.places["s2"] == "10.0.0.2:1"


def test_a_server_that_has_moved_is_found_by_its_name_in_the_file() -> None:
    """The cluster knows the address that it had before."""
    harness = World(s2=("10.0.0.2",), s3=("10.0.0.3",))
    harness.contacts = {"s2": "10.0.0.9:1", "s3": "10.0.0.3:1"}
    harness.listed = {"s2": ["s2:1"], "s3": ["s3:1"]}
    harness.places = harness.ways.find(harness.contacts, harness.up, harness.listed)
    assert harness.places["s2"] == "10.0.0.9:1"
    harness.advance(1.5, up="s3")
    assert harness.places == {"s2": "10.0.0.2:1", "s3": "10.0.0.3:1"}


def test_a_name_that_comes_late_is_found() -> None:
    harness = World(s2=("10.0.0.2",))
    harness.advance(8, up="s2")
    assert harness.places["s3"] == ""
    harness.known["s3"] = ("10.0.0.3",)
    harness.advance(2, up="s2")
    assert harness.places["s3"] == "10.0.0.3:1"
    assert harness.reports == []


def test_where_a_server_is_reached_is_known_after_a_second() -> None:
    harness = World(s2=("10.0.0.2",), s3=("10.0.0.3",))
    harness.advance(0.5, up="s2")
    assert harness.ways.stable_address("s2", harness.now) == ""
    harness.advance(1, up="s2")
    assert harness.ways.stable_address("s2", harness.now) == "10.0.0.2:1"
    assert harness.ways.stable_address("s3", harness.now) == ""
    assert harness.ways.stable_address("s9", harness.now) == ""
    harness.advance(0.1)
    assert harness.ways.stable_address("s2", harness.now) == ""


def test_unreachable_server_is_logged_once_with_advice() -> None:
    harness = World(s2=("10.0.0.2",))
    harness.advance(60)
    (two, why_two, do_two), (three, why_three, do_three) = sorted(harness.reports)
    assert (two, why_two) == ("s2", "no response from 10.0.0.2:1")
    assert "move-peer" in do_two
    assert (three, why_three) == ("s3", "the name s3 can't be resolved")
    assert "DNS" in do_three
    harness.known["s3"] = ("10.0.0.3",)
    harness.advance(30, up="s2 s3")
    harness.reports = []
    harness.refused = {"s3"}  # another host has its address now
    harness.advance(60, up="s2")
    ((three, why, _),) = harness.reports
    assert why == "the peer at 10.0.0.3:1 has a different key, or does not know this server's key"
