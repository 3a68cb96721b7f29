"""Joining remote datacenters: invitations, validation, tokens and protection against impersonation."""

from hashlib import sha256
from typing import Any

import pytest

from coordd.access.authorizer import Authorizer
from coordd.access.rules import parse_rules
from coordd.errors import DeniedError
from coordd.messages.acl import AclSetPolicy, AclSetToken, Grants
from coordd.messages.command import AclBootstrap, AclDeleteToken, Command, Done, Failure, NoteLeader
from coordd.messages.datacenter import (
    InviteDatacenter,
    JoinDatacenter,
    LeaveDatacenter,
    Offer,
    RenewDatacenter,
    ServerElsewhere,
)
from coordd.messages.mirror import CopiedTo, FollowKeys, ListCopies, PromoteKeys, ReadCopy, YieldKeys
from coordd.messages.query import ListPolicies, ListTokens
from coordd.state.datacenters.datacenters import join_permissions
from tests.support.state.harness import SECOND, StateHarness, hashed

KEY, OTHER = "k" * 40, "o" * 40
SECRET = b"secret"


def joining(name: str = "dc2", cluster_id: str = "c2", key: str = KEY, **overrides: Any) -> JoinDatacenter:
    fields: dict[str, Any] = {"known_as": "dc1", "token": "t", **overrides}
    return JoinDatacenter(name, cluster_id, (ServerElsewhere("10.0.0.2:8311", key),), **fields)


def invited(state: StateHarness) -> None:
    state.done(InviteDatacenter(sha256(SECRET).digest(), state.time + 10 * SECOND))


def known(state: StateHarness) -> list[tuple[str, str, str]]:
    return [(row.name, row.cluster_id, servers[0].public_key) for row, servers in state.machine.datacenters()]


def test_joined_cluster_is_known_until_it_is_left(state: StateHarness) -> None:
    assert not state.machine.has_datacenters
    state.done(joining())
    assert state.machine.has_datacenters
    assert ("datacenters",) in state.machine.changes
    state.done(joining())  # A retry after a lost response.
    assert ("datacenters",) not in state.machine.changes
    state.done(joining(key=OTHER))  # An operator may change the server list.
    assert known(state) == [("dc2", "c2", OTHER)]
    state.done(LeaveDatacenter("dc2"))
    state.refused(LeaveDatacenter("dc2"))
    assert known(state) == []


def test_names_and_clusters_are_joined_once(state: StateHarness) -> None:
    state.configure("c1", "dc1")
    state.done(joining())
    assert "leave that first" in state.failed(joining("DC2", "c3"), "conflict")
    assert "joined as dc2" in state.failed(joining("dc3", "c2"), "conflict")
    assert "itself" in state.failed(joining("dc3", "c1"), "conflict")
    assert "cluster_name" in state.failed(joining("DC1", "c3"), "conflict")


@pytest.mark.parametrize(
    "command",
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
def test_invalid_join_or_invitation_fails(state: StateHarness, command: Any) -> None:
    state.failed(command)


def test_invitation_is_single_use_and_expires(state: StateHarness) -> None:
    guest = joining(secret=SECRET)
    assert state.machine.refusal(guest) is not None  # Unauthenticated clients cannot fill the log.
    state.failed(guest, "denied")
    invited(state)
    assert state.machine.refusal(guest) is None
    state.done(guest)
    state.done(guest)
    state.failed(joining("dc3", "c3", secret=SECRET), "denied")
    invited(state)  # Repeating the invitation does not renew it.
    state.failed(joining("dc3", "c3", secret=SECRET), "denied")
    state.time += 10 * SECOND
    state.failed(guest, "denied")
    state.done(InviteDatacenter(bytes(32), state.time + SECOND))
    assert state.machine.row_counts["invitations"] == 1


def test_invited_cluster_cannot_replace_a_joined_one(state: StateHarness) -> None:
    state.done(joining())
    invited(state)
    assert "other keys" in state.failed(joining(key=OTHER, secret=SECRET), "conflict")
    state.done(joining(secret=SECRET))
    state.done(joining(key=OTHER, secret=SECRET))  # It has now proven that it knows the secret.


def test_renewal_updates_the_servers_of_a_joined_cluster(state: StateHarness) -> None:
    renewed = ServerElsewhere("10.0.0.9:8311", OTHER)
    state.refused(RenewDatacenter("dc2", "c2", (renewed,)))
    state.done(joining())
    state.refused(RenewDatacenter("dc2", "c3", (renewed,)))
    state.done(RenewDatacenter("dc2", "c2", (renewed,)))
    assert known(state) == [("dc2", "c2", OTHER)]
    ((row, _),) = state.machine.datacenters()
    assert (row.token, row.known_as) == ("t", "dc1")


def test_datacenters_and_invitations_are_bounded(state: StateHarness) -> None:
    for number in range(64):
        state.done(joining(f"x{number}", f"c{number}"))
        assert isinstance(state.run(InviteDatacenter(bytes([number] * 32), state.time + SECOND)), Done)
    state.failed(joining("x64", "c64"), "busy")
    state.failed(InviteDatacenter(b"x" * 32, state.time + SECOND), "busy")


def test_invitation_needs_no_token(state: StateHarness) -> None:
    assert [needed.resource for needed in state.machine.required(joining())] == ["operator"]
    assert not state.machine.required(joining(secret=SECRET))


# --- from feature level 9 on ------------------------------------------------------------------------------------------

SHOWN, ACCESSOR = b"generated by the guest", "abcdef01-0000-0000-0000-000000000000"
OFFER = Offer(ACCESSOR, '{"key_prefix": {"app/": "write"}}')


@pytest.fixture
def inviter(state: StateHarness) -> StateHarness:
    """Return a cluster named dc1, with ACLs and an open invitation."""
    state.configure("c1", "dc1")
    state.raise_level(9)
    state.done(AclBootstrap("root", hashed("root")))
    state.done(InviteDatacenter(sha256(SECRET).digest(), state.time + 10 * SECOND, OFFER))
    return state


def guest(name: str = "dc2", **overrides: Any) -> JoinDatacenter:
    return joining(name, **{"secret": SECRET, "shown_hash": sha256(SHOWN).digest(), **overrides})


def accessors(state: StateHarness) -> list[str]:
    return [token.accessor for token in state.ask(ListTokens()).value.tokens]


def test_token_of_a_joined_datacenter_lives_from_join_to_leave(inviter: StateHarness) -> None:
    assert inviter.machine.authorizer(SECRET.decode()) is None
    assert accessors(inviter) == ["root"]  # An open invitation creates no token.
    inviter.done(guest())
    assert inviter.machine.authorizer(SECRET.decode()) is None  # The invitation's secret never becomes a token.
    token = inviter.authorizer(SHOWN.decode())
    assert (token.allows("key", "app/a", "read"), token.allows("key", "b", "read")) == (True, False)
    inviter.done(guest())  # A retry after a lost response.
    inviter.done(LeaveDatacenter("dc2"))
    assert inviter.machine.authorizer(SHOWN.decode()) is None
    assert accessors(inviter) == ["root"]
    assert not [policy for policy in inviter.ask(ListPolicies()).value.policies if "datacenter" in policy.name]


def test_accessor_of_a_datacenter_is_reserved_until_it_leaves(inviter: StateHarness) -> None:
    """A client that enrols or logs in chooses the accessor of its new token."""
    inviter.done(guest())
    inviter.done(AclDeleteToken(ACCESSOR))
    assert not inviter.machine.accessor_is_free(ACCESSOR)
    inviter.done(LeaveDatacenter("dc2"))
    assert inviter.machine.accessor_is_free(ACCESSOR)


def test_invitation_expires_by_the_wall_clock(inviter: StateHarness) -> None:
    """The cluster was bootstrapped with a clock that was a month slow, and the inviting client's clock is correct."""
    month = 30 * 24 * 3600 * SECOND
    inviter.done(NoteLeader(inviter.term, "s1", month))
    today = inviter.time + month
    inviter.failed(InviteDatacenter(hashed("over"), today - SECOND))
    inviter.done(InviteDatacenter(hashed("new"), today + 3600 * SECOND))
    inviter.done(guest(secret=b"new"))


def test_older_guest_uses_the_invitation_secret_as_its_token(inviter: StateHarness) -> None:
    inviter.done(guest(shown_hash=b""))
    assert inviter.machine.authorizer(SECRET.decode()) is not None


def test_token_of_an_invitation_from_before_the_upgrade_is_kept(inviter: StateHarness) -> None:
    earlier = "12345678-0000-0000-0000-000000000000"
    inviter.done(InviteDatacenter(hashed("earlier"), inviter.time + 10 * SECOND))
    inviter.done(AclSetPolicy(earlier, "datacenter-12345678", "{}"))
    inviter.done(AclSetToken(earlier, bytes(32), grants=Grants(("datacenter-12345678",))))
    inviter.done(guest(secret=b"earlier", shown_hash=b""))
    assert earlier in accessors(inviter)


def test_invitation_only_adds_a_new_datacenter(inviter: StateHarness) -> None:
    inviter.done(joining("dc3", "c3"))
    before = inviter.content()
    for wrong in (
        guest("dc3", cluster_id="c3"),
        guest("DC1", known_as="x"),
        guest("a_b"),
        guest("dc2", known_as="a.b"),
    ):
        assert isinstance(inviter.run(wrong), Failure), wrong
    assert inviter.content() == before
    inviter.done(guest())
    for wrong in (guest(key=OTHER, token="another"), guest(known_as="x"), guest("dc4")):
        inviter.failed(wrong, "conflict")
    inviter.done(LeaveDatacenter("dc2"))
    assert "used" in inviter.failed(guest(), "denied")  # An invitation is single-use.


def test_operator_may_change_the_permissions_of_a_joined_cluster(inviter: StateHarness) -> None:
    inviter.done(joining(offer=OFFER, shown_hash=sha256(SHOWN).digest()))
    inviter.done(joining(token="", offer=Offer("unused", '{"key": {"b": "read"}}')))
    token = inviter.authorizer(SHOWN.decode())
    assert (token.allows("key", "app/a", "read"), token.allows("key", "b", "read")) == (False, True)
    assert inviter.machine.datacenters()[0][0].token == "t"
    inviter.done(joining())  # An older `coordctl` creates the token itself.
    assert inviter.machine.authorizer(SHOWN.decode()) is None


@pytest.mark.parametrize("offer", [Offer("root"), Offer("a/b"), Offer("new", "no rules")])
def test_offer_is_validated_when_it_is_made(inviter: StateHarness, offer: Offer) -> None:
    inviter.failed(
        InviteDatacenter(bytes(32), inviter.time + SECOND, offer), "conflict" if offer.accessor == "root" else "invalid"
    )
    if offer.accessor != "a/b":
        inviter.failed(
            joining(offer=offer, shown_hash=bytes(32)), "conflict" if offer.accessor == "root" else "invalid"
        )


def test_offer_cannot_replace_an_existing_policy(inviter: StateHarness) -> None:
    inviter.done(AclSetPolicy("an-id", "limits", '{"key": {"secret": "deny"}}'))
    inviter.failed(joining(offer=Offer("an-id"), shown_hash=bytes(32)), "conflict")


def test_granting_permissions_requires_acl_write(state: StateHarness) -> None:
    for command in (InviteDatacenter(bytes(32), 1, OFFER), joining(offer=OFFER)):
        assert [needed.resource for needed in state.machine.required(command)] == ["operator", "acl"]
    assert [needed.resource for needed in state.machine.required(joining(offer=Offer("a")))] == ["operator"]


def allowed(state: StateHarness, command: Command, accessor: str, rules: str = OFFER.rules) -> bool:
    authorizer = Authorizer([parse_rules(rules)], accessor=accessor)
    return all(needed.granted(authorizer) for needed in state.machine.required(command))


def test_only_a_datacenter_itself_reports_its_promotion_or_servers(inviter: StateHarness) -> None:
    inviter.done(guest())
    promoted, moved = YieldKeys("app/", "dc2", 1 << 40, "c2", "l"), RenewDatacenter("dc2", "c2", joining().servers)
    for command in (promoted, moved):
        assert allowed(inviter, command, ACCESSOR)
        assert not allowed(inviter, command, "another")
        assert allowed(inviter, command, "another", '{"key_prefix": {"": "write"}, "operator": "write"}')
    inviter.done(moved)
    assert ("datacenters",) not in inviter.machine.changes  # The server list is unchanged.
    inviter.machine.required(moved)[0].require(Authorizer(accessor=ACCESSOR))
    with pytest.raises(DeniedError, match="only the servers of datacenter 'dc2'"):
        inviter.machine.required(moved)[0].require(Authorizer())


def test_tokens_of_earlier_joins_are_recognized_by_their_policy(inviter: StateHarness) -> None:
    earlier = "12345678-0000-0000-0000-000000000000"
    inviter.done(joining("dc3", "c3"))
    inviter.done(AclSetPolicy(earlier, "datacenter-12345678", "{}"))
    inviter.done(AclSetToken(earlier, bytes(32), grants=Grants(("datacenter-12345678",))))
    inviter.done(AclSetToken("12345678-other", b"o" * 32))
    command = YieldKeys("app/", "dc3", 1, "c3", "l")
    assert allowed(inviter, command, earlier)
    assert not allowed(inviter, command, "12345678-other")
    inviter.done(guest())
    assert not allowed(inviter, command, ACCESSOR)  # This token belongs to dc2.
    inviter.done(joining("dc5", "c5"))
    inviter.done(LeaveDatacenter("dc5"))  # the token may be dc3's
    assert earlier in accessors(inviter)
    inviter.done(LeaveDatacenter("dc3"))
    assert set(accessors(inviter)) == {"root", "12345678-other", ACCESSOR}


def test_mirror_reports_whether_the_remote_side_could_follow_back(inviter: StateHarness) -> None:
    inviter.done(guest())
    for prefix, answer in (("app/", True), ("other/", False)):
        inviter.done(FollowKeys(prefix, "dc2"))
        (copy,) = inviter.ask(ListCopies(prefix)).value.copies
        assert copy.returns is answer
    inviter.done(joining("dc3", "c3"))
    inviter.done(FollowKeys("third/", "dc3"))
    assert inviter.ask(ListCopies("third/")).value.copies[0].returns


def test_promotion_enables_the_key_history(inviter: StateHarness) -> None:
    inviter.done(guest())
    inviter.done(FollowKeys("app/", "dc2"))
    assert inviter.machine.begins_to_follow(FollowKeys("b/", "dc2"))
    assert not inviter.machine.begins_to_follow(FollowKeys("app/", "dc2"))
    assert not inviter.machine.begins_to_follow(FollowKeys("b/", "dc9"))
    inviter.done(PromoteKeys("app/", incomplete=True))
    assert inviter.ask(ReadCopy("app/", CopiedTo())).value.epoch == 1


@pytest.mark.parametrize("offer", [Offer("other-accessor", ""), None])
def test_changing_the_token_of_a_joined_datacenter_requires_acl_write(state: StateHarness, offer: Offer | None) -> None:
    def required(command: JoinDatacenter) -> set[str]:
        return {permission.resource for permission in join_permissions(state.machine._rows, command)}

    state.raise_level(9)
    again = joining(offer=offer, shown_hash=hashed("chosen by the sender"))
    assert required(again) == {"operator"}
    state.done(joining(offer=Offer("accessor", '{"service": {"db": "read"}}'), shown_hash=hashed("s")))
    assert required(again) == {"operator", "acl"}
