"""The bounds of the watch history affect only the watches that lose events."""

import random
from collections.abc import Iterable

import pytest

from coordd.errors import CompactedError
from coordd.messages import command as c
from coordd.messages.key_bytes import text_of
from coordd.messages.keyspace import (
    CapHistoryAllowance,
    Choice,
    CompactHistory,
    DeleteRange,
    GetHistory,
    HistoryInfo,
    KvChange,
    KvEvent,
    KvEvents,
    ListKvEvents,
    Put,
    SetHistory,
    lease_session,
    prefix_end,
)
from coordd.messages.levels import SUPPORTED
from coordd.state.limits import Limits
from tests.support.state.harness import SECOND, StateHarness

pytestmark = pytest.mark.slow


MIB = 1 << 20
MINUTE = 60 * SECOND
LEASE = lease_session("1")


def with_history(level: int = SUPPORTED, **limits: int) -> StateHarness:
    state = StateHarness(limits=Limits(topics=16, **limits), level=level)
    state.done(SetHistory(keep_bytes=MIB))
    state.session(LEASE, behavior="delete", lock_delay_ms=0)
    return state


def put(state: StateHarness, keys: Iterable[str], size: int = 0, lease: str = "") -> None:
    for key in keys:
        state.run(KvChange(Put(key, bytes(size), lease)))


def put_large(state: StateHarness, prefix: str = "big/") -> None:
    """Put 3 MiB, which is more than the history keeps."""
    put(state, (f"{prefix}{number:02}" for number in range(48)), MIB // 16, LEASE)


def churn(state: StateHarness, keys: Iterable[str]) -> None:
    """Create and delete keys, and let the history drop their events."""
    for key in keys:
        put(state, [key])
        state.done(c.KvDelete(key))
    start = state.index
    while history(state).begins <= start:
        put(state, ["~filler"], MIB // 2)


def history(state: StateHarness) -> HistoryInfo:
    return state.get(HistoryInfo, GetHistory())


def watch(state: StateHarness, revision: int, key: str, end: str | None = None) -> list[str] | None:
    """Return the keys of the events after a revision, or None if the watch is cancelled."""
    try:
        return [event.pair.key for event in state.get(KvEvents, ListKvEvents(key, end, revision)).events]
    except CompactedError:
        return None


def run_leader(state: StateHarness, duration: int) -> int:
    """Let time pass, and apply the leader's entries as they become due. Return their number."""
    start, end = state.index, state.time + duration
    while (due := state.machine.lock_deadlines()) is not None and due <= end:
        assert state.index < start + 100, "the leader's entries make no progress"
        state.time = max(state.time, due)
        state.tick()
    state.time = end
    return state.index - start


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
    state = with_history(portion=8)
    put_large(state)
    start = state.index
    put(state, ["tick"])
    state.time = 2 * MINUTE - SECOND
    for command in deletion:
        state.run(command)
    run_leader(state, MINUTE)
    put(state, ["tick"] * 300)
    assert watch(state, start, "big/", "big0") == [f"big/{number:02}" for number in range(48)]
    assert watch(state, start, "tick") == ["tick"] * 301


def test_deletions_enlarge_the_history_only_up_to_a_limit() -> None:
    state = with_history(deleted_bytes=4 * MIB)
    for _ in range(6):
        put_large(state)
        state.run(KvChange(DeleteRange("big/", "big0")))
        run_leader(state, 20 * SECOND)
        assert 3 * MIB < history(state).bytes < 6 * MIB


def test_one_deletion_above_the_limit_is_kept_whole() -> None:
    state = with_history(deleted_bytes=MIB)
    put_large(state)
    start = state.index
    state.done(c.DestroySession(LEASE))
    put(state, ["other"])
    state.done(c.KvDelete("other"))
    assert len(watch(state, start, "big/", "big0") or ()) == 48


def test_idle_history_returns_to_its_size_after_a_deletion() -> None:
    state = with_history()
    for prefix in "abc":
        put_large(state, prefix)
    state.done(c.DestroySession(LEASE))
    run_leader(state, 2 * MINUTE)
    assert history(state).bytes <= MIB
    assert run_leader(state, 60 * MINUTE) == 0


def test_idle_history_drops_only_compacted_events() -> None:
    state = with_history()
    state.done(SetHistory())
    put(state, ["a"] * 8, MIB // 2)
    assert run_leader(state, 60 * MINUTE) == 0
    put(state, ["a"] * 8, MIB // 2)
    state.done(CompactHistory(state.index))
    run_leader(state, MINUTE)
    assert history(state).events == 8
    run_leader(state, MINUTE)
    assert history(state).bytes <= MIB


@pytest.mark.parametrize("level", [12, SUPPORTED])
def test_watch_of_an_existing_key_survives_any_deletions(level: int) -> None:
    state = with_history(level, deleted_ranges=1)
    put(state, ["lock/5", "lock/6"])
    start = state.index
    churn(state, (f"lock/{number}x" for number in range(60)))
    put(state, ["lock/6"])
    assert (watch(state, start, "lock/5"), watch(state, start, "lock/6")) == ([], ["lock/6"])
    assert watch(state, start - 2, "lock/5") is None


def test_quiet_range_survives_deletions_on_both_sides() -> None:
    state = with_history(deleted_ranges=8)
    start = state.index
    churn(state, (f"{prefix}{number}" for number in range(100) for prefix in ("a/", "pods/one/", "pods/two/", "z")))
    for prefix in ("quiet/", "pods/quiet/"):
        assert watch(state, start, prefix, prefix_end(prefix)) == []
        assert watch(state, start, f"{prefix}absent") == []
    assert (watch(state, start, "pods/one/7"), watch(state, start, "pods/", "pods0")) == (None, None)
    assert state.machine.row_counts["deleted_ranges"] <= 16


def test_idle_watch_gets_a_deletion_that_removes_all_tombstones() -> None:
    state = with_history()
    put_large(state)
    start = state.index
    churn(state, ["other"])
    state.done(c.DestroySession(LEASE))
    assert len(watch(state, start, "big/", "big0") or ()) == 48


def test_deletions_from_before_level_13_still_cancel_their_watch() -> None:
    state = with_history(12)
    start = state.index
    churn(state, ["gone"])
    upgraded = state.done(c.RaiseFeatureLevel(1, SUPPORTED)).index
    assert (watch(state, start, "gone"), watch(state, start, "quiet")) == (None, [])
    churn(state, (f"other/{number}" for number in range(60)))
    assert (watch(state, start, "gone"), watch(state, upgraded, "gone")) == (None, [])


def test_restore_cancels_every_older_watch() -> None:
    state = with_history()
    churn(state, ["other"])
    start = state.index + 1
    restored = state.restore_tables(kv=[("restored", 0, 1, 1, 0, 1, "", b"")]).index
    churn(state, ["other"])
    for key in ("absent", "restored"):
        assert (watch(state, start, key), watch(state, restored, key)) == (None, [])


@pytest.mark.parametrize("seed", range(3))
def test_watch_is_complete_or_cancelled(seed: int) -> None:
    rng, state = random.Random(seed), with_history(deleted_ranges=3)
    names = sorted({bytes(rng.choices(b"ab\xc3\xff", k=rng.randint(1, 4))) for _ in range(60)})
    changes, present = list[tuple[int, bytes]](), set[bytes]()
    for _ in range(400):
        name = rng.choice(names)
        state.run(KvChange(DeleteRange(text_of(name)) if name in present else Put(text_of(name), b"")))
        present ^= {name}
        changes.append((state.index, name))
        if rng.random() < 0.2:
            put(state, ["~filler"], MIB // 2)
        start, _ = rng.choice(changes[-60:])
        first, end = sorted(rng.sample([key for key in names if key < b"~"], 2)) if rng.random() < 0.5 else (name, None)
        expected = [text_of(key) for at, key in changes if at > start and (first <= key < end if end else key == first)]
        assert watch(state, start, text_of(first), text_of(end) if end else None) in (expected, None)


def replay(
    state: StateHarness, first: int, key: str = "p/", end: str | None = "p0", *, previous: bool = False
) -> list[KvEvent] | None:
    """Return the events that an etcd watch gets from a revision on, or None if it is cancelled."""
    try:
        page = state.get(KvEvents, ListKvEvents(key, end, first - 1, previous=previous, rebuild=True))
    except CompactedError:
        return None
    rest = state.get(KvEvents, ListKvEvents(key, end, page.revision, page.place, previous))
    return [*page.events, *rest.events]


def together(*operations: Put | DeleteRange) -> KvChange:
    return KvChange(Choice((), operations))


A, B, OLD = Put("p/a", b"a", LEASE), Put("p/b", b"b"), Put("p/old", b"new")


@pytest.mark.parametrize(
    ("commands", "previous", "continues"),
    [
        pytest.param([together(A)], True, True, id="creation"),
        pytest.param([together(A, B, OLD, DeleteRange("other"))], False, True, id="transaction"),
        pytest.param([together(OLD)], True, False, id="previous value"),
        pytest.param([together(A, DeleteRange("p/old"))], False, False, id="deletion"),
        pytest.param([together(A, B), together(B)], False, False, id="later put"),
        pytest.param([together(A, B), c.KvDelete("p/b")], False, False, id="later deletion"),
        pytest.param([together(*(Put(f"p/{n}", bytes(4)) for n in range(9)))], False, False, id="large"),
    ],
)
def test_dropped_start_revision_is_rebuilt_whole_or_not_at_all(
    commands: list[c.Command], previous: bool, continues: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd.state.keys.mvcc_reads._RESPONSE_BYTES", 2000)
    state = with_history()
    put(state, ["p/old", "other"])
    first = state.index + 1
    for command in commands:
        state.run(command)
    original = replay(state, first, previous=previous)
    assert original
    churn(state, ["other"])
    assert replay(state, first, previous=previous) == (original if continues else None)
    assert watch(state, first - 1, "p/", "p0") is None, "only a reader that asks gets rebuilt events"


@pytest.mark.parametrize("last", [OLD, DeleteRange("p/old")], ids=["put", "deletion"])
def test_partly_dropped_revision_is_rebuilt_only_without_deletions(last: Put | DeleteRange) -> None:
    state = with_history()
    put(state, ["p/old"])
    put(state, ["p/a"], MIB // 2)
    state.run(together(A, last))
    first, original = state.index, replay(state, state.index)
    while history(state).begins <= first:
        put(state, ["~filler"], MIB // 16)
    assert history(state).events == 1 + state.index - first
    assert replay(state, first) == (original if last == OLD else None)


@pytest.mark.parametrize("barrier", ["compact", "restore", "history off", "level 12"])
def test_revision_is_not_rebuilt_across(barrier: str) -> None:
    state = with_history(12 if barrier == "level 12" else SUPPORTED)
    put(state, ["p/a", "other"])
    first = state.index - 1
    if barrier == "compact":
        state.done(CompactHistory(state.index))
    elif barrier == "restore":
        state.restore_tables(kv=[("p/a", 0, first, first, 0, 1, "", b"")])
    elif barrier == "history off":
        state.done(SetHistory(enabled=False))
        state.done(SetHistory(keep_bytes=MIB))
    for deletions in (1, 40):  # the second round removes the oldest topics
        churn(state, (f"other/{number}" for number in range(deletions)))
        assert (replay(state, first), replay(state, first, "p/a", None)) == (None, None)


@pytest.mark.parametrize("seed", range(3))
def test_replay_equals_the_full_history_or_is_cancelled(seed: int) -> None:
    rng, state, log, rebuilt = random.Random(seed), with_history(), list[KvEvent](), 0
    for step in range(100):
        keys = sorted(rng.sample("abcdefgh", rng.randint(1, 3)))
        state.run(together(*(DeleteRange(key) if rng.random() < 0.3 else Put(key, b"%d" % step) for key in keys)))
        log += replay(state, state.index, "a", "z") or ()
        put(state, ["~filler"] * rng.randint(0, 1), MIB // 2)
        for first in sorted({event.revision for event in log[-20:]}):
            key, end = sorted(rng.sample("abcdefghi", 2))
            expected = [event for event in log if event.revision >= first and key <= event.pair.key < end]
            events = replay(state, first, key, None if ord(end) == ord(key) + 1 else end)
            assert events in (expected, None)
            rebuilt += bool(events and events[0].revision < history(state).begins)
    assert rebuilt


def test_oldest_events_end_at_the_size_or_the_time() -> None:
    state = with_history()
    assert state.machine.oldest_events(state.time + MINUTE, MIB) == (0, 0)
    put(state, ["a", "b"])
    second, added_at = state.index, state.time
    state.time += SECOND
    put(state, ["c"])
    assert state.machine.oldest_events(added_at + 9 * SECOND, MIB) == (0, 0)
    assert state.machine.oldest_events(added_at + 10 * SECOND, 1) == (second - 1, 1)
    assert state.machine.oldest_events(added_at + 10 * SECOND, MIB) == (second, 1)
    assert state.machine.oldest_events(added_at + 11 * SECOND, MIB) == (second + 1, 1)


@pytest.mark.parametrize("waited", [0, MINUTE])
@pytest.mark.parametrize("cap", [0, MIB, 100 * MIB])
def test_cap_drops_only_the_deletions_above_it(cap: int, waited: int) -> None:
    state = with_history()
    put_large(state)
    state.done(c.KvDeleteTree("big/"))
    state.time += waited
    before = history(state).bytes
    state.done(CapHistoryAllowance(cap))
    after = history(state).bytes
    assert min(before, MIB + cap - MIB // 8) <= after <= MIB + cap
    assert state.machine.history_allowance <= cap


def test_cap_does_not_limit_later_deletions() -> None:
    state = with_history()
    state.done(CapHistoryAllowance(0))
    put_large(state)
    revision = state.index
    state.done(c.KvDeleteTree("big/"))
    put(state, ["later"])
    assert len(watch(state, revision, "big/", prefix_end("big/")) or ()) > 0
    assert history(state).bytes > 3 * MIB
