"""Consul's key-value commands and queries: listing, limits, session locks and tombstones."""

import pytest

from coordd.errors import InvalidError
from coordd.messages.command import DestroySession, Done, KvDelete, KvDeleteTree, KvPut, RegisterClient
from coordd.messages.key_bytes import bytes_of, spelled, text_of
from coordd.messages.query import Keys, KvGet, KvList, KvPair, KvPairs
from coordd.state.limits import Limits
from tests.support.state.harness import SECOND, StateHarness, entry


def pair(state: StateHarness, key: str) -> KvPair | None:
    value = state.get(KvPairs, KvGet(key))
    return value.pairs[0] if value.pairs else None


def present(state: StateHarness, key: str) -> KvPair:
    stored = pair(state, key)
    assert stored is not None
    return stored


def test_index_of_a_key_never_decreases(state: StateHarness) -> None:
    assert state.ask(KvGet("a")).index == 1
    state.done(KvPut("a", b"1"))
    state.done(KvPut("b", b"1"))
    state.done(KvDelete("a"))
    assert state.ask(KvGet("a")).index == 3
    assert state.ask(KvList("")).index == 3
    state.done(KvPut("a", b"1"))
    assert state.ask(KvGet("a")).index == 4
    assert present(state, "a").version == 1
    assert state.ask(KvGet("b")).index == 2
    assert state.ask(KvGet("never")).index == 1


def test_delete_tree_is_capped() -> None:
    state = StateHarness(limits=Limits(rows_for_one_command=3))
    for number in range(4):
        state.done(KvPut(f"a{number}", b""))
    assert "smaller parts" in state.failed(KvDeleteTree("a"))
    assert state.run(KvDeleteTree("a", in_parts=True)) == Done(state.index, ok=False)
    assert state.value(KvList("", keys_only=True)) == Keys(("a3",))
    state.done(KvDeleteTree("a", in_parts=True))
    state.done(KvDeleteTree("a"))


def test_list_order_and_separator(state: StateHarness) -> None:
    for key in ("b", "a/2/x", "a/1", "a/2/y", "é", "a\U0010ffffz", "z\ud7ff"):
        state.done(KvPut(key, key.encode()))
    assert state.value(KvList("", keys_only=True)) == Keys(
        ("a/1", "a/2/x", "a/2/y", "a\U0010ffffz", "b", "z\ud7ff", "é")
    )
    assert state.value(KvList("a/", separator="/")) == Keys(("a/1", "a/2/"))
    assert state.value(KvList("", separator="/")) == Keys(("a/", "a\U0010ffffz", "b", "z\ud7ff", "é"))
    for prefix, expected in (("a\U0010ffff", "a\U0010ffffz"), ("z\ud7ff", "z\ud7ff"), ("é", "é")):
        assert state.value(KvList(prefix, keys_only=True)) == Keys((expected,))


def test_keys_are_searched_by_substring(state: StateHarness) -> None:
    for key in ("app/Limits/web", "app/limits/db", "app/limit", "delimiter", "limits/a/b", "other"):
        state.done(KvPut(key, b""))
    query = KvList("", keys_only=True, containing="LIMIT")
    assert state.value(query) == Keys(("app/Limits/web", "app/limit", "app/limits/db", "delimiter", "limits/a/b"))
    folded = KvList("", keys_only=True, separator="/", containing="limit")
    assert state.value(folded) == Keys(("app/Limits/", "app/limit", "app/limits/", "delimiter", "limits/"))
    assert state.value(KvList("limits/", keys_only=True, containing="limit")) == Keys(())


def test_list_must_fit_into_a_reply(state: StateHarness) -> None:
    for number in range(9):
        state.done(KvPut(f"a{number}", bytes(512 * 1024)))
    with pytest.raises(InvalidError, match="longer prefix"):
        state.ask(KvList("a"))
    assert len(keys(state, "a")) == 9
    state.done(KvDeleteTree("a"))
    assert keys(state, "a") == ()


@pytest.mark.slow
def test_keys_are_counted_in_bytes(state: StateHarness) -> None:
    long = "\U0001f511" * 125
    state.machine.apply(1, [(1, entry(KvPut(f"{long}{number}", b""))) for number in range(9_000)])
    for keys_only in (True, False):
        with pytest.raises(InvalidError, match="longer prefix"):
            state.ask(KvList("", keys_only))


def keys(state: StateHarness, prefix: str) -> tuple[str, ...]:
    return state.get(Keys, KvList(prefix, keys_only=True)).keys


@pytest.mark.parametrize("key", ["", "a\0b", "x" * 513, "é" * 257])
def test_invalid_keys_fail(state: StateHarness, key: str) -> None:
    assert "512 bytes" in state.failed(KvPut(key, b""))


def test_keys_are_longer_from_level_3_on(state: StateHarness) -> None:
    state.raise_level(3)
    state.done(KvPut("é" * 1024, b""))
    assert "2048 bytes" in state.failed(KvPut("é" * 1024 + "x", b""))


def test_limits_of_value_and_flags(state: StateHarness) -> None:
    state.done(KvPut("a", bytes(512 * 1024)))
    state.failed(KvPut("a", bytes(512 * 1024 + 1)))
    state.failed(KvPut("a", b"", flags=-1))
    state.done(KvPut("x" * 512, b""))


# --- session locks on keys ------------------------------------------------------------------------------------------------


def test_lock_with_an_invalid_session_fails(state: StateHarness) -> None:
    assert state.failed(KvPut("k", b"", acquire="missing")).startswith("invalid session")
    assert state.failed(KvPut("k", b"", acquire="")).startswith("missing session")
    assert state.failed(KvPut("k", b"", release="")).startswith("missing session")
    state.refused(KvPut("k", b"", release="missing"))
    assert "at most one" in state.failed(KvPut("k", b"", cas=0, acquire="x"))


def test_keys_of_one_session_are_capped() -> None:
    state = StateHarness(limits=Limits(held_by_one_session=2))
    session = state.session()
    for key in "ab":
        state.done(KvPut(key, b"", acquire=session))
    state.failed(KvPut("c", b"", acquire=session), "busy")
    state.done(KvPut("a", b"x", acquire=session))


# --- tombstones ---


def test_tombstones_are_bounded_and_indexes_never_decrease() -> None:
    state = StateHarness(limits=Limits(topics=16))
    seen: dict[str, int] = {}
    for number in range(100):
        key = f"k{number % 40}"
        state.done(KvPut(key, b"") if number % 3 else KvDelete(key))
        state.done(KvDelete(key))
        for seen_key in seen:
            index = state.ask(KvGet(seen_key)).index
            assert index >= seen[seen_key]
            seen[seen_key] = index
        whole = state.ask(KvList("k")).index
        assert whole >= max(seen.values(), default=1)
        seen[key] = state.ask(KvGet(key)).index
        assert state.machine.row_counts["topics"] <= 18
    state.done(RegisterClient())
    assert state.machine.verify()


def test_non_canonical_byte_escape_is_refused_from_level_7(state: StateHarness) -> None:
    """A token that may write `a/` but not `a/b/` could otherwise create a key that etcd's clients see below `a/b/`."""
    forged = f"a/{spelled(b'b/c')}"
    assert bytes_of(forged) == b"a/b/c"
    state.done(KvPut(forged, b"1"))
    state.raise_level(7)
    state.failed(KvPut(forged, b"2"))
    for key in (b"a/b/c", b"a/\0", b"a/\xff\xfe", "a/\u00e9".encode(), "a/\U0010fe41".encode()):
        state.done(KvPut(text_of(key), b"1"))


def test_key_of_a_destroyed_session_is_free_after_the_lock_delay(state: StateHarness) -> None:
    first, second = state.session("s1"), state.session("s2")
    state.done(KvPut("k", b"1", acquire=first))
    state.done(DestroySession(first))
    state.time += 15 * SECOND - 1
    state.refused(KvPut("k", b"", acquire=second))
    state.time += 1
    state.done(KvPut("k", b"", acquire=second))
    assert state.content()["kv_delays"] == []
