"""A release or a change of mode that names its grant affects no other grant or request."""

import pytest
from msgspec.structs import replace

from coordd.messages.lock import MAX_LOCKS, ForceLockRelease, ReleaseLocks
from tests.support.state.harness import StateHarness
from tests.unit.state.locks.shared_locks import acquire, holders, lock_request, locks_of, queued, release, with_sessions


@pytest.fixture
def named() -> StateHarness:
    state = with_sessions(StateHarness())
    state.raise_level()
    return state


@pytest.mark.parametrize("lock", ["l", "l+", "l/2"])
def test_release_ends_only_its_grant(named: StateHarness, lock: str) -> None:
    late = ReleaseLocks("s1", ("l",), (acquire(named, "s1", lock).token,))
    assert named.done(late).ok
    token = acquire(named, "s1", lock).token
    named.refused(late)
    named.refused(ReleaseLocks("s2", ("l",), (token,)))
    assert holders(named) == {"s1": token}
    named.failed(replace(late, tokens=(1,) * (MAX_LOCKS + 1)))


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_release_dequeues_only_earlier_requests(named: StateHarness, is_upgrade: bool) -> None:
    acquire(named, "s2", "l+")
    if is_upgrade:
        acquire(named, "s1", "l+")
    before = holders(named)
    late = ReleaseLocks("s1", ("l",), (0,), acquire(named, "s1", "l").index)
    assert named.done(late).ok
    assert (queued(named), holders(named)) == ([], before)
    acquire(named, "s1", "l")
    named.refused(late)
    assert queued(named) == ["s1"]


def test_release_confirms_only_the_loss_of_its_grant(named: StateHarness) -> None:
    token = acquire(named, "s1", "l").token
    named.done(ForceLockRelease("l", "repair"))
    acquire(named, "s2", "l")
    named.refused(ReleaseLocks("s1", ("l",), (token - 1,)))
    assert not holders(named)
    assert named.done(ReleaseLocks("s1", ("l",), (token,))).ok
    assert list(holders(named)) == ["s2"]


def test_mode_changes_only_for_the_named_grant(named: StateHarness) -> None:
    first = acquire(named, "s1", "l").token
    downgrade, upgrade = (replace(lock_request("s1", lock), converts=first) for lock in ("l+", "l"))
    named.failed(replace(downgrade, converts=0), "conflict")
    assert named.grant(downgrade).token == first
    acquire(named, "s2", "l+")
    named.grant(upgrade)
    named.grant(downgrade)
    assert queued(named) == ["s1"], "a repeated downgrade does not cancel the upgrade"
    release(named, "s2")
    assert named.grant(upgrade).token > first
    named.failed(downgrade, "conflict")
    assert not locks_of(named, "s1").held[0].shared
    release(named, "s1")
    named.failed(upgrade, "conflict")
