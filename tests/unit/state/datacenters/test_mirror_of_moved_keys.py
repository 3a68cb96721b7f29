"""A joined datacenter's mirror resumes once its keys have come back from a Raft group of the source."""

from contextlib import suppress

import pytest

from coordd.errors import RequestError
from coordd.messages.command import KvDelete, KvPut
from coordd.messages.datacenter import JoinDatacenter
from coordd.messages.groups import EndMove, MoveKeys, RemoveGroup
from coordd.messages.mirror import CopyKeys, CopyPart, FollowKeys, PromoteKeys, ReadCopy
from tests.support.state.harness import StateHarness
from tests.unit.state.datacenters.mirroring import info, pairs, part, pull
from tests.unit.state.raft_groups import GROUPS_SERVER, PREFIX, A, B, cluster, clusters, member, move, send_claim

KEYS = {A, B, *(f"{PREFIX}{number}" for number in range(10))}


def follower_of(root: StateHarness) -> StateHarness:
    remote = cluster("dc2", member(1))
    remote.done(JoinDatacenter("main", "id-of-main", (GROUPS_SERVER,), "dc2"))
    root.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    remote.done(FollowKeys(PREFIX, "main"))
    return remote


@pytest.fixture
def sites() -> tuple[StateHarness, StateHarness, StateHarness]:
    """Return a root cluster that has its keys back, its group, and a new mirror of these keys."""
    root, group = clusters()
    for key in KEYS:
        group.done(KvPut(key, b"1"))
    move(group, root, "metrics", "main")
    return root, group, follower_of(root)


def test_mirror_continues_after_the_last_group_is_removed(sites: tuple[StateHarness, ...]) -> None:
    root, _, remote = sites
    pull(remote, root, PREFIX)
    root.done(RemoveGroup("metrics"))
    root.done(KvPut(A, b"2"))
    pull(remote, root, PREFIX)
    assert (info(remote, PREFIX).stopped, pairs(remote, PREFIX)) == ("", pairs(root, PREFIX))


def test_mirror_that_polls_during_both_moves_catches_up(sites: tuple[StateHarness, ...]) -> None:
    root, group, remote = sites

    def poll() -> None:
        with suppress(RequestError):
            pull(remote, root, PREFIX)
        assert A in pairs(remote, PREFIX)

    for old, new, source, to in ((root, group, "main", "metrics"), (group, root, "metrics", "main")):
        poll()
        new.done(FollowKeys(PREFIX, source, deletions=True))
        pull(new, old, PREFIX)
        old.done(MoveKeys(PREFIX, to))
        poll()
        pull(new, old, PREFIX)
        poll()
        send_claim(new, old)
        new.done(EndMove(PREFIX))
        new.run(KvDelete(B) if new is group else KvPut(A, b"2"))
    root.done(RemoveGroup("metrics"))
    poll()
    assert (info(remote, PREFIX).stopped, pairs(remote, PREFIX)) == ("", pairs(root, PREFIX))
    assert pairs(remote, PREFIX).keys() == KEYS - {B}


def test_first_promotion_has_the_first_epoch(sites: tuple[StateHarness, ...]) -> None:
    root, _, remote = sites
    pull(remote, root, PREFIX)
    remote.done(PromoteKeys(PREFIX))
    assert info(remote, PREFIX).epoch == 1


def test_mirror_that_has_stored_the_epoch_of_a_move_continues(sites: tuple[StateHarness, ...]) -> None:
    root, _, remote = sites
    remote.done(CopyKeys(PREFIX, "main", root.get(CopyPart, ReadCopy(PREFIX, info(remote, PREFIX).position))))
    assert info(remote, PREFIX).epoch == 2
    root.done(KvPut(A, b"2"))
    pull(remote, root, PREFIX)
    assert (info(remote, PREFIX).stopped, pairs(remote, PREFIX)) == ("", pairs(root, PREFIX))


def test_mirror_does_not_replay_the_deletion_of_keys_that_moved(
    sites: tuple[StateHarness, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    root, group, remote = sites
    pull(remote, root, PREFIX)
    move(root, group, "main", "metrics")
    move(group, root, "metrics", "main")
    root.done(KvPut(A, b"2"))
    monkeypatch.setattr("coordd.state.keys.mvcc_reads._MAX_EVENTS", 2)
    for _ in range(20):
        remote.done(CopyKeys(PREFIX, "main", part(remote, root, PREFIX)))
        assert pairs(remote, PREFIX).keys() == KEYS
    assert pairs(remote, PREFIX) == pairs(root, PREFIX)
