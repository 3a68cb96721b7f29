"""Joining other clusters: who may, what is refused, and that nobody can pose as another one."""

from hashlib import sha256
from typing import Any

import pytest

from coordd.access.authorizer import Authorizer
from coordd.access.rules import parse_rules
from coordd.errors import DeniedError
from coordd.messages.acl import AclSetPolicy, AclSetToken, Grants
from coordd.messages.command import AclBootstrap, AclDeleteToken, Command, Done, Failure, NoteLeader, RaiseFeatureLevel
from coordd.messages.datacenter import (
    InviteDatacenter,
    JoinDatacenter,
    LeaveDatacenter,
    Offer,
    RenewDatacenter,
    ServerElsewhere,
)
from coordd.messages.entry import encode_configuration
from coordd.messages.mirror import CopiedTo, FollowKeys, ListCopies, PromoteKeys, ReadCopy, YieldKeys
from coordd.messages.query import ListPolicies, ListTokens
from coordd.state.datacenters.datacenters import join_permissions
from coordd.types import Configuration
from tests.unit.state.harness import SECOND, StateHarness

KEY, OTHER = "k" * 40, "o" * 40
SECRET = b"secret"


def joining(name: str = "dc2", cluster_id: str = "c2", key: str = KEY, **given: Any) -> JoinDatacenter:
    fields: dict[str, Any] = {"known_as": "dc1", "token": "t", **given}
    return JoinDatacenter(name, cluster_id, (ServerElsewhere("10.0.0.2:8311", key),), **fields)


def invited(state: StateHarness) -> None:
    state.done(InviteDatacenter(sha256(SECRET).digest(), state.time + 10 * SECOND))


def known(state: StateHarness) -> list[tuple[str, str, str]]:
    return [(row.name, row.cluster_id, servers[0].public_key) for row, servers in state.machine.datacenters()]


def test_a_joined_cluster_is_known_until_it_is_left(state: StateHarness) -> None:
    assert not state.machine.has_datacenters
    state.done(joining())
    assert state.machine.has_datacenters
    assert ("datacenters",) in state.machine.changes
    state.done(joining())  # again, after a lost answer
    assert ("datacenters",) not in state.machine.changes
    state.done(joining(key=OTHER))  # an operator may name other servers
    assert known(state) == [("dc2", "c2", OTHER)]
    state.done(LeaveDatacenter("dc2"))
    state.refused(LeaveDatacenter("dc2"))
    assert known(state) == []


def test_names_and_clusters_are_joined_once(state: StateHarness) -> None:
    state.machine.apply(1, [(1, encode_configuration(Configuration("c1", "dc1", ())))])
    state.done(joining())
    assert "leave that first" in state.failed(joining("DC2", "c3"), "conflict")
    assert "joined as dc2" in state.failed(joining("dc3", "c2"), "conflict")
    assert "itself" in state.failed(joining("dc3", "c1"), "conflict")
    assert "cluster_name" in state.failed(joining("DC1", "c3"), "conflict")


@pytest.mark.parametrize(
    "wrong",
    [
        joining(""),
        joining("a/b"),
        joining(known_as=""),
        joining(cluster_id=""),
        joining(key="short"),
        joining(token="t" * 257),
        JoinDatacenter("dc2", "c2", (), "dc1"),
        JoinDatacenter("dc2", "c2", (ServerElsewhere("a\n", KEY),), "dc1"),
        JoinDatacenter("dc2", "c2", (ServerElsewhere("a", KEY),) * 33, "dc1"),
        InviteDatacenter(b"short", 1 << 60),
        InviteDatacenter(bytes(32), 1),
    ],
)
def test_what_makes_no_sense_is_refused(state: StateHarness, wrong: Any) -> None:
    state.failed(wrong)


def test_an_invitation_is_for_one_cluster_and_for_some_time(state: StateHarness) -> None:
    guest = joining(secret=SECRET)
    assert state.machine.refusal(guest) is not None  # no stranger can fill the log
    state.failed(guest, "denied")
    invited(state)
    assert state.machine.refusal(guest) is None
    state.done(guest)
    state.done(guest)
    state.failed(joining("dc3", "c3", secret=SECRET), "denied")
    invited(state)  # the same once more: it stays used
    state.failed(joining("dc3", "c3", secret=SECRET), "denied")
    state.time += 10 * SECOND
    state.failed(guest, "denied")
    state.done(InviteDatacenter(bytes(32), state.time + SECOND))
    assert state.machine.row_counts["invitations"] == 1


def test_no_guest_takes_the_place_of_a_joined_cluster(state: StateHarness) -> None:
    state.done(joining())
    invited(state)
    assert "other keys" in state.failed(joining(key=OTHER, secret=SECRET), "conflict")
    state.done(joining(secret=SECRET))
    state.done(joining(key=OTHER, secret=SECRET))  # by now it has shown the secret


def test_the_leader_keeps_the_servers_of_a_joined_cluster(state: StateHarness) -> None:
    renewed = ServerElsewhere("10.0.0.9:8311", OTHER)
    state.refused(RenewDatacenter("dc2", "c2", (renewed,)))
    state.done(joining())
    state.refused(RenewDatacenter("dc2", "c3", (renewed,)))
    state.done(RenewDatacenter("dc2", "c2", (renewed,)))
    assert known(state) == [("dc2", "c2", OTHER)]
    ((row, _),) = state.machine.datacenters()
    assert (row.token, row.known_as) == ("t", "dc1")


def test_there_are_limits(state: StateHarness) -> None:
    for number in range(64):
        state.done(joining(f"x{number}", f"c{number}"))
        assert isinstance(state.run(InviteDatacenter(bytes([number] * 32), state.time + SECOND)), Done)
    state.failed(joining("x64", "c64"), "busy")
    state.failed(InviteDatacenter(b"x" * 32, state.time + SECOND), "busy")


def test_invitation_needs_no_token(state: StateHarness) -> None:
    assert [needed.resource for needed in state.machine.required(joining())] == ["operator"]
    assert not state.machine.required(joining(secret=SECRET))


# --- from feature level 9 on ------------------------------------------------------------------------------------------

SHOWN, ACCESSOR = b"drawn by the guest", "abcdef01-0000-0000-0000-000000000000"
OFFER = Offer(ACCESSOR, '{"key_prefix": {"app/": "write"}}')


@pytest.fixture
def present(state: StateHarness) -> StateHarness:
    """A cluster named dc1, with access control and an open invitation."""
    state.machine.apply(1, [(1, encode_configuration(Configuration("c1", "dc1", ())))])
    state.done(RaiseFeatureLevel(state.term, 9))
    state.done(AclBootstrap("root", sha256(b"root").digest()))
    state.done(InviteDatacenter(sha256(SECRET).digest(), state.time + 10 * SECOND, OFFER))
    return state


def guest(name: str = "dc2", **given: Any) -> JoinDatacenter:
    return joining(name, **{"secret": SECRET, "shown_hash": sha256(SHOWN).digest(), **given})


def permissions(state: StateHarness, token: bytes) -> Authorizer | None:
    """What a token may do, or None if there is none."""
    found = state.machine.authorizer(token.decode())
    return found[1] if found is not None else None


def accessors(state: StateHarness) -> list[str]:
    return [token.accessor for token in state.ask(ListTokens()).value.tokens]


def test_token_of_a_joined_datacenter_lives_from_join_to_leave(present: StateHarness) -> None:
    assert permissions(present, SECRET) is None
    assert accessors(present) == ["root"]  # an open invitation gives nothing
    present.done(guest())
    assert permissions(present, SECRET) is None  # nor does the file afterwards
    found = permissions(present, SHOWN)
    assert found is not None
    assert (found.allows("key", "app/a", "read"), found.allows("key", "b", "read")) == (True, False)
    present.done(guest())  # after a lost answer
    present.done(LeaveDatacenter("dc2"))
    assert permissions(present, SHOWN) is None
    assert accessors(present) == ["root"]
    assert not [policy for policy in present.ask(ListPolicies()).value.policies if "datacenter" in policy.name]


def test_no_agent_gets_the_accessor_that_speaks_for_a_datacenter(present: StateHarness) -> None:
    """Whoever has a join token, or logs in, names the accessor of the new token."""
    present.done(guest())
    present.done(AclDeleteToken(ACCESSOR))
    assert not present.machine.accessor_is_free(ACCESSOR)
    present.done(LeaveDatacenter("dc2"))
    assert present.machine.accessor_is_free(ACCESSOR)


def test_an_invitation_ends_by_the_clocks_whatever_the_replicated_time_is(present: StateHarness) -> None:
    """The cluster was founded while a clock was a month behind, and whoever invites has a right one."""
    month = 30 * 24 * 3600 * SECOND
    present.done(NoteLeader(present.term, "s1", month))
    today = present.time + month
    present.failed(InviteDatacenter(sha256(b"over").digest(), today - SECOND))
    present.done(InviteDatacenter(sha256(b"new").digest(), today + 3600 * SECOND))
    present.done(guest(secret=b"new"))


def test_a_guest_of_an_earlier_version_shows_the_secret(present: StateHarness) -> None:
    present.done(guest(shown_hash=b""))
    assert permissions(present, SECRET) is not None


def test_the_token_of_an_invitation_from_before_the_upgrade_stays(present: StateHarness) -> None:
    earlier = "12345678-0000-0000-0000-000000000000"
    present.done(InviteDatacenter(sha256(b"earlier").digest(), present.time + 10 * SECOND))
    present.done(AclSetPolicy(earlier, "datacenter-12345678", "{}"))
    present.done(AclSetToken(earlier, bytes(32), grants=Grants(("datacenter-12345678",))))
    present.done(guest(secret=b"earlier", shown_hash=b""))
    assert earlier in accessors(present)


def test_an_invitation_adds_a_new_name_and_changes_no_row(present: StateHarness) -> None:
    present.done(joining("dc3", "c3"))
    before = present.content()
    for wrong in (
        guest("dc3", cluster_id="c3"),
        guest("DC1", known_as="x"),
        guest("a_b"),
        guest("dc2", known_as="a.b"),
    ):
        assert isinstance(present.run(wrong), Failure), wrong
    assert present.content() == before
    present.done(guest())
    for wrong in (guest(key=OTHER, token="another"), guest(known_as="x"), guest("dc4")):
        present.failed(wrong, "conflict")
    present.done(LeaveDatacenter("dc2"))
    assert "used" in present.failed(guest(), "denied")  # it is good for one time


def test_an_operator_may_change_what_a_joined_cluster_may_do(present: StateHarness) -> None:
    present.done(joining(offer=OFFER, shown_hash=sha256(SHOWN).digest()))
    present.done(joining(token="", offer=Offer("unused", '{"key": {"b": "read"}}')))
    found = permissions(present, SHOWN)
    assert found is not None
    assert (found.allows("key", "app/a", "read"), found.allows("key", "b", "read")) == (False, True)
    assert present.machine.datacenters()[0][0].token == "t"
    present.done(joining())  # an earlier `coordctl` makes a token by itself
    assert permissions(present, SHOWN) is None


@pytest.mark.parametrize("offer", [Offer("root"), Offer("a/b"), Offer("new", "no rules")])
def test_an_offer_is_checked_when_it_is_made(present: StateHarness, offer: Offer) -> None:
    present.failed(
        InviteDatacenter(bytes(32), present.time + SECOND, offer), "conflict" if offer.accessor == "root" else "invalid"
    )
    if offer.accessor != "a/b":
        present.failed(
            joining(offer=offer, shown_hash=bytes(32)), "conflict" if offer.accessor == "root" else "invalid"
        )


def test_an_offer_changes_no_policy_that_is_there(present: StateHarness) -> None:
    present.done(AclSetPolicy("an-id", "limits", '{"key": {"secret": "deny"}}'))
    present.failed(joining(offer=Offer("an-id"), shown_hash=bytes(32)), "conflict")


def test_granting_permissions_requires_acl_write(state: StateHarness) -> None:
    for command in (InviteDatacenter(bytes(32), 1, OFFER), joining(offer=OFFER)):
        assert [needed.resource for needed in state.machine.required(command)] == ["operator", "acl"]
    assert [needed.resource for needed in state.machine.required(joining(offer=Offer("a")))] == ["operator"]


def allowed(state: StateHarness, command: Command, accessor: str, rules: str = OFFER.rules) -> bool:
    authorizer = Authorizer([parse_rules(rules)], accessor=accessor)
    return all(needed.granted(authorizer) for needed in state.machine.required(command))


def test_only_a_datacenter_itself_says_what_it_does(present: StateHarness) -> None:
    present.done(guest())
    taken, moved = YieldKeys("app/", "dc2", 1 << 40, "c2", "l"), RenewDatacenter("dc2", "c2", joining().servers)
    for said in (taken, moved):
        assert allowed(present, said, ACCESSOR)
        assert not allowed(present, said, "another")
        assert allowed(present, said, "another", '{"key_prefix": {"": "write"}, "operator": "write"}')
    present.done(moved)
    assert ("datacenters",) not in present.machine.changes  # it has told nothing new
    present.machine.required(moved)[0].require(Authorizer(accessor=ACCESSOR))
    with pytest.raises(DeniedError, match="only the servers of datacenter 'dc2'"):
        present.machine.required(moved)[0].require(Authorizer())


def test_the_tokens_of_datacenters_that_joined_earlier_are_known_by_their_policy(present: StateHarness) -> None:
    earlier = "12345678-0000-0000-0000-000000000000"
    present.done(joining("dc3", "c3"))
    present.done(AclSetPolicy(earlier, "datacenter-12345678", "{}"))
    present.done(AclSetToken(earlier, bytes(32), grants=Grants(("datacenter-12345678",))))
    present.done(AclSetToken("12345678-other", b"o" * 32))
    said = YieldKeys("app/", "dc3", 1, "c3", "l")
    assert allowed(present, said, earlier)
    assert not allowed(present, said, "12345678-other")
    present.done(guest())
    assert not allowed(present, said, ACCESSOR)  # that is dc2's
    present.done(joining("dc5", "c5"))
    present.done(LeaveDatacenter("dc5"))  # the token may be dc3's
    assert earlier in accessors(present)
    present.done(LeaveDatacenter("dc3"))
    assert set(accessors(present)) == {"root", "12345678-other", ACCESSOR}


def test_mirror_reports_whether_the_remote_side_could_follow_back(present: StateHarness) -> None:
    present.done(guest())
    for prefix, answer in (("app/", True), ("other/", False)):
        present.done(FollowKeys(prefix, "dc2"))
        (copy,) = present.ask(ListCopies(prefix)).value.copies
        assert copy.returns is answer
    present.done(joining("dc3", "c3"))
    present.done(FollowKeys("third/", "dc3"))
    assert present.ask(ListCopies("third/")).value.copies[0].returns


def test_a_promotion_begins_the_history_that_the_other_side_follows(present: StateHarness) -> None:
    present.done(guest())
    present.done(FollowKeys("app/", "dc2"))
    assert present.machine.begins_to_follow(FollowKeys("b/", "dc2"))
    assert not present.machine.begins_to_follow(FollowKeys("app/", "dc2"))
    assert not present.machine.begins_to_follow(FollowKeys("b/", "dc9"))
    present.done(PromoteKeys("app/", incomplete=True))
    assert present.ask(ReadCopy("app/", CopiedTo())).value.epoch == 1


@pytest.mark.parametrize("offer", [Offer("other-accessor", ""), None])
def test_changing_the_token_of_a_joined_datacenter_requires_acl_write(state: StateHarness, offer: Offer | None) -> None:
    def required(command: JoinDatacenter) -> set[str]:
        return {permission.resource for permission in join_permissions(state.machine._rows, command)}

    state.done(RaiseFeatureLevel(1, 9))
    again = joining(offer=offer, shown_hash=sha256(b"chosen by the sender").digest())
    assert required(again) == {"operator"}
    state.done(joining(offer=Offer("accessor", '{"service": {"db": "read"}}'), shown_hash=sha256(b"s").digest()))
    assert required(again) == {"operator", "acl"}
