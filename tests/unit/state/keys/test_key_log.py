"""Key ranges on the change stream: the key log, and the deltas that are read from it."""

import random
from typing import Any

import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages.key_index import KeyIndex, Selector, selector_of
from coordd.messages.query import KvList, KvPairs
from coordd.state.keys.schema import KvRow
from coordd.state.stream import key_log, keys
from coordd.state.stream.feeds import has_feed
from coordd.state.stream.key_log import KeyLog
from tests.support.state.harness import StateHarness, entry


@pytest.fixture
def state() -> StateHarness:
    state = StateHarness()
    state.raise_level()
    return state


def delta(
    state: StateHarness, after: int = k.AFTER_ALL_REVISIONS, key: str = "a/", end: str | None = "a0", **more: Any
) -> k.KeyDelta:
    return state.get(k.KeyDelta, k.ListKvEvents(key, end, after_index=after, **more))


def written(result: k.KeyDelta) -> list[str]:
    return [change.pair.key for change in result.changes]


def random_command(state: StateHarness, rng: random.Random, session: str) -> c.Command:
    key, value = rng.choice("ab") + "/" + rng.choice("xyz"), rng.choice((b"1", b"2"))
    failing = c.Step(expect=c.Expect("key", "missing", index=state.index))
    return rng.choice(
        (
            c.KvPut(key, value),
            c.KvPut(key, value, acquire=session),
            k.KvChange(k.Put(key, value)),
            k.KvChange(k.DeleteRange(key, "c")),
            c.KvDelete(key),
            c.KvDeleteTree(key[:2]),
            c.LockAcquire(key, session),
            c.DestroySession(session),
            c.Transaction((c.Step(change=c.KvPut(key, value)), c.Step(change=c.KvPut(key, value)))),
            c.Transaction((c.Step(change=c.KvPut(key, b"undone")), failing)),
        )
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_deltas_rebuild_the_range_and_match_the_history(state: StateHarness, seed: int) -> None:
    rng = random.Random(seed)
    state.done(k.SetHistory())
    state.node()
    position, pairs, session = delta(state), {}, ""
    for step in range(200):
        if step % 10 == 0:
            session = state.session(f"s{step}")
        state.run(random_command(state, rng, session))
        result = delta(state, position.index, previous=True)
        assert (result.after, result.index) == (position.index, state.index)
        for change in result.changes:
            pairs[change.pair.key] = change.pair
            if change.deleted:
                del pairs[change.pair.key]
        assert pairs == {pair.key: pair for pair in state.get(KvPairs, KvList("a/")).pairs}
        history = state.get(k.KvEvents, k.ListKvEvents("a/", "a0", position.revision, previous=True))
        assert result.revision == history.revision
        assert [(event.revision, event.pair.value, event.deleted, event.previous) for event in history.events] == [
            (change.revision, change.pair.value, change.deleted, change.previous)
            for change in result.changes
            if not change.is_identical
        ]
        position = result


def test_identical_put_is_reported_without_the_history(state: StateHarness) -> None:
    state.done(c.KvPut("a/x", b"1"))
    start = delta(state).index
    state.done(c.KvPut("a/x", b"1"))
    result = delta(state, start, previous=True)
    (change,) = result.changes
    assert (change.is_identical, change.pair.version, change.previous, result.revision) == (True, 2, None, 0)


def test_writes_before_the_first_query_are_a_gap(state: StateHarness) -> None:
    start = state.index
    state.done(c.KvPut("a/x", b"1"))
    assert delta(state, start).after == state.index


def test_only_keys_of_the_range_are_reported(state: StateHarness) -> None:
    start = delta(state, key="a/m", end="a/p").index
    delta(state, key="a/n", end=None)
    for key in ("a/l", "a/n", "a/nn", "a/p", "b"):
        state.done(c.KvPut(key, b""))
    assert written(delta(state, start, "a/m", "a/p")) == ["a/n", "a/nn"]
    assert written(delta(state, start, "a/n", None)) == ["a/n"]


def test_busy_range_does_not_displace_a_quiet_one(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_log, "MAX_BYTES", 4096)
    start = delta(state).index
    delta(state, key="b/", end="b0")
    delta(state, key="c/", end="c0")
    for number in range(50):
        state.done(c.KvPut(f"b/{number}", b""))
        state.done(c.KvPut(f"c/{number}", b""))
        assert written(delta(state, state.index - 2, "b/", "b0")) == [f"b/{number}"]
    state.done(c.KvPut("a/x", b""))
    assert written(delta(state, start)) == ["a/x"]
    assert delta(state, start, "b/", "b0").after == state.index
    assert delta(state, state.index - 3, "c/", "c0").after == state.index, "an unread range is not logged any more"


def test_number_of_ranges_is_bounded(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_log, "MAX_RANGE_BYTES", 2500)
    start = state.index
    for key in "xyz":
        delta(state, key=key, end=None)
    for key in "xyz":
        state.done(c.KvPut(key, b""))
    assert [delta(state, start, key, None).after for key in "zyx"] == [start, start, state.index]


def test_delta_ends_with_a_whole_command(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "PAGE_BYTES", 1)
    start = delta(state).index
    state.run(c.Transaction((c.Step(change=c.KvPut("a/x", b"")), c.Step(change=c.KvPut("a/y", b"")))))
    state.done(c.KvPut("a/z", b""))
    first = delta(state, start)
    assert (written(first), first.index, first.more) == (["a/x", "a/y"], start + 1, True)
    assert (written(last := delta(state, first.index)), last.more) == (["a/z"], False)


@pytest.mark.parametrize(
    ("module", "limit", "value"),
    [(keys, "MAX_COMMAND_BYTES", 2000), (key_log, "MAX_BYTES", 2000), (key_log, "MAX_PENDING", 5)],
)
def test_large_command_is_a_gap(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch, module: Any, limit: str, value: int
) -> None:
    monkeypatch.setattr(keys, "PAGE_BYTES", 1)
    monkeypatch.setattr(module, limit, value)
    for number in range(10):
        state.done(c.KvPut(f"a/{number}", b""))
    start = delta(state).index
    state.done(c.KvDeleteTree("a/"))
    assert ((result := delta(state, start)).after, result.changes) == (state.index, ())


@pytest.mark.parametrize(("limit", "value"), [("MAX_BYTES", 2000), ("MAX_PENDING", 5)])
def test_large_command_leaves_other_ranges_complete(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(key_log, limit, value)
    for number in range(10):
        state.done(c.KvPut(f"b/{number}", b""))
    others, affected = [("a/", "a0"), ("b/", None), ("c/", "c0")], [("b/", "b0"), ("b/9", None), ("", "")]
    start = state.index
    for key, end in (*others, *affected):
        delta(state, key=key, end=end)
    batch = [(state.term, entry(command)) for command in (c.KvPut("a/x", b""), c.KvDeleteTree("b/"))]
    state.machine.apply(start + 1, batch)
    assert [delta(state, start, *keys).after for keys in others] == [start] * 3
    assert [delta(state, start, *keys).after for keys in affected] == [state.index] * 3
    assert written(delta(state, start)) == ["a/x"]


def test_restore_is_a_gap(state: StateHarness) -> None:
    state.done(c.KvPut("a/x", b""))
    start = delta(state).index
    state.restore_tables()
    assert ((result := delta(state, start)).after, result.restored) == (state.index, state.index)


def test_rollback_neither_loses_nor_repeats_writes(state: StateHarness) -> None:
    start, machine = delta(state).index, state.machine
    machine.apply(start + 1, [(state.term, entry(c.KvPut("a/held", b"")))], held=True)

    def failing_batch() -> Any:
        yield state.term, entry(c.KvPut("a/undone", b""))
        raise OSError

    with pytest.raises(OSError):  # noqa: PT011
        machine.apply(start + 2, failing_batch())
    state.done(c.KvPut("a/next", b""))
    assert written(delta(state, start)) == ["a/held", "a/next"]


def test_range_opened_during_a_command_detects_a_gap() -> None:
    log, selector = KeyLog(), Selector("a", False)
    log.record(5, "a", None, KvRow("a", 0, 5, 5, 0, 1, "", b""))
    log.open(selector, 4)
    log.commit(5)
    assert log.open(selector, 4).floor == 5


def test_subscription_starts_at_the_present(state: StateHarness) -> None:
    query, feeds = k.ListKvEvents("a/", "a0", after_index=1), state.machine.feeds
    assert has_feed(query)
    assert not has_feed(k.ListKvEvents("a/", "a0"))
    page = feeds.page(query, ALLOW_ALL, "")
    idle = feeds.changes(query, ALLOW_ALL, page.position)
    assert idle is not None
    assert (page.cursor, idle.changed) == ("", 0)
    state.done(c.KvPut("a/x", b""))
    changes = feeds.changes(query, ALLOW_ALL, page.position)
    assert changes is not None
    assert isinstance(changes.value, k.KeyDelta)
    assert (written(changes.value), changes.changed, feeds.version(query)) == (["a/x"], state.index, state.index)


def test_no_deltas_before_ranges_are_in_byte_order() -> None:
    state = StateHarness(level=6)
    state.done(k.SetHistory())
    assert isinstance(state.value(k.ListKvEvents("a", revision=k.AFTER_ALL_REVISIONS, after_index=1)), k.KvEvents)


def test_key_index_finds_covering_selectors() -> None:
    index: KeyIndex[str] = KeyIndex()
    selectors = {"key": selector_of("ab", None), "prefix": selector_of("ab", "ac"), "all": selector_of("", "")}
    for name, selector in selectors.items():
        index.add(selector, name)
    assert [index.find(key) for key in ("ab", "abc", "a")] == [["key", "prefix", "all"], ["prefix", "all"], ["all"]]
    index.remove(selectors["prefix"], "prefix")
    assert index.find("abc") == ["all"]
