"""The check that replaces a lost reply in `ServerCluster.operate`."""

import pytest
from msgspec.structs import replace

from coordd.messages.client import (
    AddServerRequest,
    ChangeKeyRequest,
    MoveServerRequest,
    RemoveServersRequest,
    ServerInfo,
    TransferRequest,
)
from tests.support.membership import MembershipChange, has_taken_effect

A = ServerInfo("a#1", "a:1", "a:2", "key of a", voter=True, leader=True)
B = ServerInfo("b#1", "b:1", "b:2", "key of b", voter=True, leader=False)


@pytest.mark.parametrize(
    ("change", "after"),
    [
        (AddServerRequest("c", "b:1", "b:2", "key of b"), [A, B, replace(B, id="c#1")]),
        (AddServerRequest("b", "b:1", "b:2", "key of b", replaces="b"), [A, B, replace(B, id="b#2")]),
        (RemoveServersRequest(("b",)), [A]),
        (MoveServerRequest("b", client_address="b:3"), [A, replace(B, client_address="b:3")]),
        (ChangeKeyRequest("b", "new key"), [A, replace(B, next_key="new key")]),
        (TransferRequest("b"), [replace(A, leader=False), replace(B, leader=True)]),
    ],
)
def test_only_the_requested_membership_counts(change: MembershipChange, after: list[ServerInfo]) -> None:
    assert has_taken_effect(change, [A, B], after)
    assert not has_taken_effect(change, [A, B], [A, B])


def test_removal_of_an_unknown_server_has_no_effect() -> None:
    assert not has_taken_effect(RemoveServersRequest(("c",)), [A, B], [A, B])
