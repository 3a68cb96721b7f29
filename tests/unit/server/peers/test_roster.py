"""Tests which peers the roster accepts, and at which addresses it reaches them."""

import itertools

import msgspec
import pytest

from coordd.server.peers.roster import MAX_VOUCHED, Contact, Roster
from coordd.types import Configuration, Member, ServerId
from tests.support.server.builders import key, sid

ONE, TWO, THREE, FOUR = (sid(f"s{n}") for n in range(1, 5))


def contact(name: str) -> Contact:
    return Contact(name, f"{name}:8310", f"{name}:8311", key(name))


def member(server: ServerId) -> Member:
    name = server.partition("#")[0]
    return Member(server, f"{name}:8310", f"{name}:8311", key(name), True)


def configuration(*servers: ServerId) -> Configuration:
    return Configuration("c1", "test", tuple(map(member, servers)))


def unconfigured() -> Roster:
    return Roster(key("s1"), [contact("s1"), contact("s2"), contact("s3")])


def bootstrapped() -> Roster:
    roster = unconfigured()
    roster.follow([configuration(ONE, TWO, THREE)], [])
    return roster


@pytest.fixture
def roster() -> Roster:
    return bootstrapped()


def test_file_decides_before_there_is_a_configuration() -> None:
    roster = unconfigured()
    assert not roster.configured
    assert roster.contacts() == {key("s2"): "s2:8310", key("s3"): "s3:8310"}
    assert roster.accepts(TWO, key("s2"))
    assert not roster.accepts(TWO, key("s3"))
    assert not roster.accepts(sid("s9"), key("s2"))
    assert not roster.accepts(sid("s9"), key("s9"))


def test_hello_is_accepted_only_with_the_key_of_its_name() -> None:
    for roster in (unconfigured(), bootstrapped()):
        assert roster.accepts_hello(TWO, key("s2"))
        assert roster.accepts_hello(sid("s2", 99), key("s2"))
        assert not roster.accepts_hello(TWO, key("s3"))
        assert not roster.accepts_hello(sid("s9"), key("s9"))


def test_configuration_accepts_only_its_members_with_their_keys(roster: Roster) -> None:
    assert roster.accepts(TWO, key("s2"))
    assert not roster.accepts(TWO, key("s3"))
    assert not roster.accepts(sid("s2", 2), key("s2"))  # a wiped server is a new incarnation
    roster.greeted(sid("s2", 2), key("s2"))
    assert not roster.accepts(sid("s2", 2), key("s2"))


def test_file_is_ignored_once_there_is_a_configuration() -> None:
    roster = Roster(key("s1"), [contact("s1"), contact("s2"), contact("s4")])
    roster.follow([configuration(ONE, TWO)], [])
    assert set(roster.contacts()) == {key("s2")}
    assert not roster.accepts(FOUR, key("s4"))
    assert roster.keys_of(FOUR) == ()


def test_members_of_every_configuration_in_force_are_reached() -> None:
    roster = unconfigured()
    roster.follow([configuration(ONE, TWO), configuration(ONE, THREE)], [])
    assert set(roster.contacts()) == {key("s2"), key("s3")}


def test_server_removed_before_this_leadership_is_found_in_earlier_configurations() -> None:
    roster = Roster(key("s1"), [])
    roster.follow([configuration(ONE, TWO)], [TWO, THREE], [configuration(ONE, TWO, THREE)])
    assert roster.keys_of(THREE) == (key("s3"),)
    roster.follow([configuration(ONE, TWO)], [TWO], [configuration(ONE, TWO, THREE)])
    assert roster.keys_of(THREE) == ()


def test_departing_server_is_notified_for_a_limited_time(roster: Roster) -> None:
    roster.follow([configuration(ONE, TWO)], [TWO, THREE])
    assert roster.keys_of(THREE) == (key("s3"),)
    assert key("s3") in roster.contacts()
    assert roster.accepts(THREE, key("s3"))
    roster.follow([configuration(ONE, TWO)], [TWO])
    assert roster.keys_of(THREE) == ()
    assert key("s3") not in roster.contacts()
    assert not roster.accepts(THREE, key("s3"))


def incarnation(number: int, *, voter: bool, replaces: ServerId | None = None) -> Member:
    """Return an incarnation of s3. Each has its own host, and all have the same key."""
    return Member(sid("s3", number), f"host{number}:1", f"host{number}:2", key("s3"), voter, not voter, replaces)


def replacement(old: int, new: int) -> list[Configuration]:
    """Return the configurations through which the cluster passes when s3 has lost its disk."""
    others = (member(ONE), member(TWO))
    before, gone = incarnation(old, voter=True), incarnation(old, voter=False)
    after, learner = incarnation(new, voter=True), incarnation(new, voter=False, replaces=before.id)
    joint = Configuration("c1", "test", (*others, gone, after), (ONE, TWO, before.id), (before.id,))
    return [
        Configuration("c1", "test", (*others, before)),
        Configuration("c1", "test", tuple(sorted((*others, before, learner), key=lambda m: m.id))),
        msgspec.structs.replace(joint, members=tuple(sorted(joint.members, key=lambda m: m.id))),
        Configuration("c1", "test", (*others, after)),
    ]


@pytest.mark.parametrize(("old", "new"), [(1, 2), (2, 1)])
def test_later_of_two_incarnations_with_one_key_is_reached(old: int, new: int) -> None:
    first, *later = configurations = replacement(old, new)
    roster = Roster(key("s1"), [])
    for committed, latest in itertools.pairwise(configurations):
        for in_force in ([committed, latest], [latest]):
            roster.follow(in_force, [])
            assert roster.contacts()[key("s3")] == f"host{new}:1"
    for vouched in later:
        roster = Roster(key("s1"), [])
        roster.follow([first], [])
        roster.vouch(vouched.members, 9)
        assert roster.contacts()[key("s3")] == f"host{new}:1"


def test_departed_incarnation_is_not_notified_at_its_replacements_address() -> None:
    """The leader was elected after the server had been replaced."""
    configurations = replacement(1, 2)
    roster = Roster(key("s1"), [])
    roster.follow(configurations[-1:], [TWO, sid("s3", 2), sid("s3", 1)], configurations)
    assert roster.contacts()[key("s3")] == "host2:1"
    assert roster.keys_of(sid("s3", 1)) == ()


def test_expected_server_may_send_only_hellos(roster: Roster) -> None:
    roster.expect(contact("s4"))
    assert roster.contacts()[key("s4")] == "s4:8310"
    assert roster.is_expected(key("s4"))
    assert not roster.is_expected(key("s2"))
    assert roster.accepts_hello(FOUR, key("s4"))
    roster.greeted(FOUR, key("s4"))
    assert roster.identity_under(key("s4")) == FOUR
    assert roster.keys_of(FOUR) == (key("s4"),)
    assert not roster.accepts(FOUR, key("s4"))
    roster.stop_expecting("s4")
    assert key("s4") not in roster.contacts()
    assert not roster.accepts_hello(FOUR, key("s4"))


def test_hello_of_an_earlier_incarnation_adds_no_server(roster: Roster) -> None:
    roster.greeted(THREE, key("s3"))
    roster.follow([configuration(ONE, TWO)], [])
    roster.expect(contact("s3"))
    assert roster.identity_under(key("s3")) is None
    roster.greeted(sid("s3", 2), key("s3"))
    assert roster.identity_under(key("s3")) == sid("s3", 2)


def test_one_incarnation_is_remembered_for_each_key() -> None:
    roster = unconfigured()
    for incarnation in range(1, 1000):
        roster.greeted(sid("s2", incarnation), key("s2"))
    assert roster.identity_under(key("s2")) == sid("s2", 999)
    assert len(roster._learned) == 1


def test_joining_server_trusts_the_members_that_it_was_given() -> None:
    roster = Roster(key("s4"), [])
    assert roster.contacts() == {}
    roster.vouch([member(ONE), member(TWO)], 1)
    assert set(roster.contacts()) == {key("s1"), key("s2")}
    assert roster.accepts(ONE, key("s1"))


def test_vouched_server_counts_as_a_member_until_withdrawn(roster: Roster) -> None:
    roster.vouch([member(ONE), member(FOUR)], 9)
    assert roster.contacts() == {key("s2"): "s2:8310", key("s3"): "s3:8310", key("s4"): "s4:8310"}
    assert roster.accepts(FOUR, key("s4"))
    assert roster.accepts_hello(FOUR, key("s4"))
    assert not roster.accepts(FOUR, key("s3"))
    assert roster.name_of(key("s4")) == "s4"
    roster.clear_vouched()
    assert set(roster.contacts()) == {key("s2"), key("s3")}
    assert not roster.accepts(FOUR, key("s4"))


def test_vouching_cannot_remove_a_configured_member(roster: Roster) -> None:
    roster.vouch(
        [Member(TWO, "evil:1", "evil:2", key("s9"), True), Member(THREE, "new:1", "new:2", key("s3"), True)], 9
    )
    assert roster.accepts(TWO, key("s2"))
    assert roster.contacts()[key("s2")] == "s2:8310"
    assert roster.contacts()[key("s3")] == "s3:8310"


def test_newer_of_two_vouched_configurations_has_the_address() -> None:
    old, new = member(FOUR), Member(FOUR, "new:1", "new:2", key("s4"), True)
    for first, second in (((old, 5), (new, 9)), ((new, 9), (old, 5))):
        roster = bootstrapped()
        for vouched, index in (first, second):
            roster.vouch([vouched, member(sid("s5", index))], index)
        assert roster.contacts()[key("s4")] == "new:1"
        assert roster.accepts(sid("s5", 5), key("s5"))
        assert roster.accepts(sid("s5", 9), key("s5"))


def test_vouched_servers_are_bounded_and_the_latest_are_kept(roster: Roster) -> None:
    for incarnation in range(1, 1000):
        roster.vouch([member(sid("s5", incarnation))], incarnation)
    assert len(roster.vouched) == MAX_VOUCHED
    assert roster.accepts(sid("s5", 999), key("s5"))


def test_servers_that_may_be_asked_for_the_members() -> None:
    roster = Roster(key("s1"), [contact("s1"), contact("s8")], {"s2": ("10.9.9.2:1", "10.9.9.2:2")})
    roster.follow([configuration(ONE, TWO)], [])
    roster.vouch([member(ONE), member(FOUR)], 9)
    expected = {("10.9.9.2:2", key("s2")), ("s4:8311", key("s4"))}
    assert roster.to_ask(listed=False) == expected
    assert roster.to_ask(listed=True) == expected | {("s8:8311", key("s8"))}


def test_name_of_falls_back_to_the_key() -> None:
    roster = Roster(key("s1"), [])
    roster.follow([configuration(ONE, TWO)], [])
    assert [roster.name_of(key("s2")), roster.name_of(key("s9"))] == ["s2", key("s9")]


def test_rule_78_local_file_overrides_member_addresses() -> None:
    roster = Roster(key("s1"), [], {"s2": ("10.9.9.2:1", "10.9.9.2:2"), "s9": ("10.9.9.9:1", "10.9.9.9:2")})
    roster.follow([configuration(ONE, TWO, THREE)], [])
    assert roster.contacts() == {key("s2"): "10.9.9.2:1", key("s3"): "s3:8310"}
    assert roster.addresses(member(TWO)) == ("10.9.9.2:1", "10.9.9.2:2")
    assert roster.addresses(member(THREE)) == ("s3:8310", "s3:8311")
    assert roster.accepts(TWO, key("s2"))


def test_key_removed_from_the_file_is_no_longer_accepted(roster: Roster) -> None:
    for new_keys, keys in (({"s2": key("new")}, (key("s2"), key("new"))), ({}, (key("s2"),))):
        roster.follow_file([], {}, new_keys)
        assert roster.keys_of(TWO) == keys
    changing = msgspec.structs.replace(member(TWO), next_key=key("next"))
    roster.follow([Configuration("c1", "test", (member(ONE), changing))], [])
    roster.follow_file([], {}, {})
    assert roster.keys_of(TWO) == (key("s2"), key("next")), "the configuration has both keys"


def test_rule_78_announced_address_holds_until_the_configuration_changes_it(roster: Roster) -> None:
    roster.greeted(TWO, key("s2"), "10.9.9.2:1")
    assert roster.contacts()[key("s2")] == "10.9.9.2:1"
    roster.follow([configuration(ONE, TWO)], [])
    assert roster.contacts() == {key("s2"): "10.9.9.2:1"}  # the configuration does not have the move yet
    moved = msgspec.structs.replace(member(TWO), raft_address="10.8.8.2:1")
    roster.follow([Configuration("c1", "test", (member(ONE), moved))], [])
    assert roster.contacts() == {key("s2"): "10.8.8.2:1"}


def test_rule_78_server_without_a_configuration_accepts_announced_addresses() -> None:
    """Otherwise it could not respond to the leader that sends it a configuration."""
    roster = unconfigured()
    assert not roster.greeted(TWO, key("s2"), "s2:8310")
    assert roster.greeted(TWO, key("s2"), "10.9.9.2:1")
    assert not roster.greeted(TWO, key("s3"), "10.7.7.2:1")
    assert roster.contacts() == {key("s2"): "10.9.9.2:1", key("s3"): "s3:8310"}
    roster.follow([configuration(ONE, TWO)], [])
    assert roster.contacts() == {key("s2"): "10.9.9.2:1"}  # which has not heard of the move


def test_rule_78_no_server_sets_the_address_of_another() -> None:
    roster = Roster(key("s1"), [], {"s2": ("10.9.9.2:1", "10.9.9.2:2")})
    roster.follow([configuration(ONE, TWO, THREE)], [])
    roster.greeted(THREE, key("s3"), "10.9.9.3:1")
    known = roster.contacts()
    roster.greeted(TWO, key("s2"), "10.7.7.2:1")  # the local file takes precedence
    roster.greeted(THREE, key("s2"), "10.7.7.2:1")
    roster.greeted(TWO, key("s3"), "10.7.7.2:1")
    roster.greeted(sid("s3", 2), key("s3"), "10.7.7.2:1")  # another incarnation
    for useless in ("", "0", "a name:1", "10.7.7.2:99999"):
        roster.greeted(THREE, key("s3"), useless)
    assert roster.contacts() == known
