"""The bounds of an atomic recursive deletion, as docs/reference/keys.md states them."""

import pytest

from coordd.messages import levels
from coordd.messages.command import KvPut
from coordd.messages.key_versions import EnableVersions
from coordd.messages.keyspace import SetHistory
from tests.support.deletions import fill
from tests.support.state.harness import StateHarness


def filled(keys: int) -> StateHarness:
    state = StateHarness(level=levels.SUPPORTED)
    for transaction in fill("a/b/", keys):
        state.run(transaction)
    return state


def count(state: StateHarness, *, is_late: bool = False, one_step: bool = False) -> int | None:
    return state.machine.count_small_tree("a/b/", lambda: is_late, one_step=one_step)


@pytest.mark.parametrize(("versioned", "limit"), [("other/", 10_000), ("a/", 2000), ("a/b/0", 2000)])
def test_number_of_keys_is_bounded(versioned: str, limit: int) -> None:
    state = filled(limit)
    state.done(EnableVersions(versioned))
    assert count(state) == limit
    state.done(KvPut("a/b/more", b""))
    assert count(state) is None


@pytest.mark.parametrize(("has_history", "mib"), [(False, 32), (True, 3)])
def test_size_is_bounded(has_history: bool, mib: int) -> None:
    state = filled(0)
    state.done(SetHistory(enabled=has_history))
    for number in range(128):
        state.done(KvPut(key := f"a/b/{number}", bytes((mib << 20) // 128 - 64 - 2 * len(key))))
    assert count(state) == 128
    state.done(KvPut("a/b/more", b""))
    assert count(state) is None


def test_scan_ends_early_on_request() -> None:
    state = filled(257)
    assert state.machine.keys_per_step == 256
    assert (count(state), count(state, is_late=True), count(state, one_step=True)) == (257, None, None)


@pytest.mark.parametrize(("keys", "max_keys", "expected"), [(300, 300, 300), (301, 300, None), (10_001, 20_000, None)])
def test_setting_only_lowers_the_bound(keys: int, max_keys: int, expected: int | None) -> None:
    assert filled(keys).machine.count_small_tree("a/b/", lambda: False, max_keys=max_keys) == expected
