"""The bounds of the key history affect only the watches that lose events."""

import random
from collections.abc import Iterable

import pytest
from msgspec import msgpack

from coordd.errors import CompactedError
from coordd.messages import command as c
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore, RestoreRows
from coordd.messages.key_bytes import text_of
from coordd.messages.keyspace import (
    CompactHistory,
    DeleteRange,
    GetHistory,
    HistoryInfo,
    KvChange,
    KvEvents,
    ListKvEvents,
    Put,
    SetHistory,
    lease_session,
    prefix_end,
)
from coordd.messages.levels import SUPPORTED
from coordd.state.limits import Limits
from tests.unit.state.harness import SECOND, StateHarness

MIB = 1 << 20
MINUTE = 60 * SECOND
LEASE = lease_session("1")
TICK = c.ExpireClients(1, ())


def with_history(level: int = SUPPORTED, **limits: int) -> StateHarness:
    world = StateHarness(limits=Limits(topics=16, **limits))
    world.done(c.RaiseFeatureLevel(1, level))
    world.done(SetHistory(keep_bytes=MIB))
    world.session(LEASE, behavior="delete", lock_delay_ms=0)
    return world


def put(world: StateHarness, keys: Iterable[str], size: int = 0, lease: str = "") -> None:
    for key in keys:
        world.run(KvChange(Put(key, bytes(size), lease)))


def put_large(world: StateHarness, prefix: str = "big/") -> None:
    """Put 3 MiB, which is more than the history keeps."""
    put(world, (f"{prefix}{number:02}" for number in range(48)), MIB // 16, LEASE)


def churn(world: StateHarness, keys: Iterable[str]) -> None:
    """Create and delete keys, and let the history drop their events."""
    for key in keys:
        put(world, [key])
        world.done(c.KvDelete(key))
    start = world.index
    while history(world).begins <= start:
        put(world, ["~filler"], MIB // 2)


def history(world: StateHarness) -> HistoryInfo:
    return world.get(HistoryInfo, GetHistory())


def watch(world: StateHarness, revision: int, key: str, end: str | None = None) -> list[str] | None:
    """Return the keys of the events after a revision, or None if the watch is cancelled."""
    try:
        return [event.pair.key for event in world.get(KvEvents, ListKvEvents(key, end, revision)).events]
    except CompactedError:
        return None


def run_leader(world: StateHarness, duration: int) -> int:
    """Let time pass, and apply the leader's entries as they become due. Return their number."""
    start, end = world.index, world.time + duration
    while (due := world.machine.lock_deadlines()) is not None and due <= end:
        assert world.index < start + 100, "the leader's entries make no progress"
        world.time = max(world.time, due)
        world.done(TICK)
    world.time = end
    return world.index - start


@pytest.mark.parametrize(
    "deletion",
    [
        [KvChange(DeleteRange("big/", "big0"))],
        [c.DestroySession(LEASE)],
        [c.KvDeleteTree("big/", in_parts=True)] * 6,
        [c.KvDelete(f"big/{number:02}") for number in range(48)],
    ],
    ids=["range", "lease", "tree", "single"],
)
def test_current_watch_gets_all_events_of_a_deletion_larger_than_the_history(deletion: list[c.Command]) -> None:
    world = with_history(portion=8)
    put_large(world)
    start = world.index
    put(world, ["tick"])
    world.time = 2 * MINUTE - SECOND
    for command in deletion:
        world.run(command)
    run_leader(world, MINUTE)
    put(world, ["tick"] * 300)
    assert watch(world, start, "big/", "big0") == [f"big/{number:02}" for number in range(48)]
    assert watch(world, start, "tick") == ["tick"] * 301


def test_deletions_enlarge_the_history_only_up_to_a_limit() -> None:
    world = with_history(deleted_bytes=4 * MIB)
    for _ in range(6):
        put_large(world)
        world.run(KvChange(DeleteRange("big/", "big0")))
        run_leader(world, 20 * SECOND)
        assert 3 * MIB < history(world).bytes < 6 * MIB


def test_one_deletion_above_the_limit_is_kept_whole() -> None:
    world = with_history(deleted_bytes=MIB)
    put_large(world)
    start = world.index
    world.done(c.DestroySession(LEASE))
    put(world, ["other"])
    world.done(c.KvDelete("other"))
    assert len(watch(world, start, "big/", "big0") or ()) == 48


def test_idle_history_returns_to_its_size_after_a_deletion() -> None:
    world = with_history()
    for prefix in "abc":
        put_large(world, prefix)
    world.done(c.DestroySession(LEASE))
    run_leader(world, 2 * MINUTE)
    assert history(world).bytes <= MIB
    assert run_leader(world, 60 * MINUTE) == 0


def test_idle_history_drops_only_compacted_events() -> None:
    world = with_history()
    world.done(SetHistory())
    put(world, ["a"] * 8, MIB // 2)
    assert run_leader(world, 60 * MINUTE) == 0
    put(world, ["a"] * 8, MIB // 2)
    world.done(CompactHistory(world.index))
    run_leader(world, MINUTE)
    assert history(world).events == 8
    run_leader(world, MINUTE)
    assert history(world).bytes <= MIB


@pytest.mark.parametrize("level", [12, SUPPORTED])
def test_watch_of_an_existing_key_survives_any_deletions(level: int) -> None:
    world = with_history(level, deleted_ranges=1)
    put(world, ["lock/5", "lock/6"])
    start = world.index
    churn(world, (f"lock/{number}x" for number in range(60)))
    put(world, ["lock/6"])
    assert (watch(world, start, "lock/5"), watch(world, start, "lock/6")) == ([], ["lock/6"])
    assert watch(world, start - 2, "lock/5") is None


def test_quiet_range_survives_deletions_on_both_sides() -> None:
    world = with_history(deleted_ranges=8)
    start = world.index
    churn(world, (f"{prefix}{number}" for number in range(100) for prefix in ("a/", "pods/one/", "pods/two/", "z")))
    for prefix in ("quiet/", "pods/quiet/"):
        assert watch(world, start, prefix, prefix_end(prefix)) == []
        assert watch(world, start, f"{prefix}absent") == []
    assert (watch(world, start, "pods/one/7"), watch(world, start, "pods/", "pods0")) == (None, None)
    assert world.machine.row_counts["deleted_ranges"] <= 16


def test_idle_watch_gets_a_deletion_that_removes_all_tombstones() -> None:
    world = with_history()
    put_large(world)
    start = world.index
    churn(world, ["other"])
    world.done(c.DestroySession(LEASE))
    assert len(watch(world, start, "big/", "big0") or ()) == 48


def test_deletions_from_before_level_13_still_cancel_their_watch() -> None:
    world = with_history(12)
    start = world.index
    churn(world, ["gone"])
    upgraded = world.done(c.RaiseFeatureLevel(1, SUPPORTED)).index
    assert (watch(world, start, "gone"), watch(world, start, "quiet")) == (None, [])
    churn(world, (f"other/{number}" for number in range(60)))
    assert (watch(world, start, "gone"), watch(world, upgraded, "gone")) == (None, [])


def test_restore_cancels_every_older_watch() -> None:
    world = with_history()
    churn(world, ["other"])
    start = world.done(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False))).index
    world.done(RestoreRows("r", 0, msgpack.encode([("kv", [("restored", 0, 1, 1, 0, 1, "", b"")])])))
    restored = world.done(FinishRestore("r", 1)).index
    churn(world, ["other"])
    for key in ("absent", "restored"):
        assert (watch(world, start, key), watch(world, restored, key)) == (None, [])


@pytest.mark.parametrize("seed", range(3))
def test_watch_is_complete_or_cancelled(seed: int) -> None:
    rng, world = random.Random(seed), with_history(deleted_ranges=3)
    names = sorted({bytes(rng.choices(b"ab\xc3\xff", k=rng.randint(1, 4))) for _ in range(60)})
    changes, present = list[tuple[int, bytes]](), set[bytes]()
    for _ in range(400):
        name = rng.choice(names)
        world.run(KvChange(DeleteRange(text_of(name)) if name in present else Put(text_of(name), b"")))
        present ^= {name}
        changes.append((world.index, name))
        if rng.random() < 0.2:
            put(world, ["~filler"], MIB // 2)
        start, _ = rng.choice(changes[-60:])
        first, end = sorted(rng.sample([key for key in names if key < b"~"], 2)) if rng.random() < 0.5 else (name, None)
        expected = [text_of(key) for at, key in changes if at > start and (first <= key < end if end else key == first)]
        assert watch(world, start, text_of(first), text_of(end) if end else None) in (expected, None)
