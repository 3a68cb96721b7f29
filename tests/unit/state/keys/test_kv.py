"""Keys and values: conditions, session locks, counting, tombstones."""

import pytest

from coordd.errors import InvalidError
from coordd.messages.command import (
    DestroySession,
    Done,
    KvDelete,
    KvDeleteTree,
    KvPut,
    RaiseFeatureLevel,
    RegisterClient,
)
from coordd.messages.key_bytes import bytes_of, spelled, text_of
from coordd.messages.query import Keys, KvGet, KvList, KvPair, KvPairs
from coordd.state.limits import Limits
from tests.unit.state.harness import SECOND, StateHarness, entry


def pair(world: StateHarness, key: str) -> KvPair | None:
    value = world.get(KvPairs, KvGet(key))
    return value.pairs[0] if value.pairs else None


def present(world: StateHarness, key: str) -> KvPair:
    found = pair(world, key)
    assert found is not None
    return found


def test_index_of_a_key_never_goes_back(world: StateHarness) -> None:
    assert world.ask(KvGet("a")).index == 1
    world.done(KvPut("a", b"1"))
    world.done(KvPut("b", b"1"))
    world.done(KvDelete("a"))
    assert world.ask(KvGet("a")).index == 3
    assert world.ask(KvList("")).index == 3
    world.done(KvPut("a", b"1"))
    assert world.ask(KvGet("a")).index == 4
    assert present(world, "a").version == 1
    assert world.ask(KvGet("b")).index == 2
    assert world.ask(KvGet("never")).index == 1


def test_delete_tree_is_capped() -> None:
    world = StateHarness(limits=Limits(rows_for_one_command=3))
    for number in range(4):
        world.done(KvPut(f"a{number}", b""))
    assert "smaller parts" in world.failed(KvDeleteTree("a"))
    assert world.run(KvDeleteTree("a", in_parts=True)) == Done(world.index, ok=False)
    assert world.value(KvList("", keys_only=True)) == Keys(("a3",))
    world.done(KvDeleteTree("a", in_parts=True))
    world.done(KvDeleteTree("a"))


def test_list_order_and_separator(world: StateHarness) -> None:
    for key in ("b", "a/2/x", "a/1", "a/2/y", "é", "a\U0010ffffz", "z\ud7ff"):
        world.done(KvPut(key, key.encode()))
    assert world.value(KvList("", keys_only=True)) == Keys(
        ("a/1", "a/2/x", "a/2/y", "a\U0010ffffz", "b", "z\ud7ff", "é")
    )
    assert world.value(KvList("a/", separator="/")) == Keys(("a/1", "a/2/"))
    assert world.value(KvList("", separator="/")) == Keys(("a/", "a\U0010ffffz", "b", "z\ud7ff", "é"))
    for prefix, expected in (("a\U0010ffff", "a\U0010ffffz"), ("z\ud7ff", "z\ud7ff"), ("é", "é")):
        assert world.value(KvList(prefix, keys_only=True)) == Keys((expected,))


def test_keys_are_found_by_any_part(world: StateHarness) -> None:
    for key in ("app/Limits/web", "app/limits/db", "app/limit", "delimiter", "limits/a/b", "other"):
        world.done(KvPut(key, b""))
    found = KvList("", keys_only=True, containing="LIMIT")
    assert world.value(found) == Keys(("app/Limits/web", "app/limit", "app/limits/db", "delimiter", "limits/a/b"))
    folded = KvList("", keys_only=True, separator="/", containing="limit")
    assert world.value(folded) == Keys(("app/Limits/", "app/limit", "app/limits/", "delimiter", "limits/"))
    assert world.value(KvList("limits/", keys_only=True, containing="limit")) == Keys(())


def test_a_list_must_fit_into_a_reply(world: StateHarness) -> None:
    for number in range(9):
        world.done(KvPut(f"a{number}", bytes(512 * 1024)))
    with pytest.raises(InvalidError, match="longer prefix"):
        world.ask(KvList("a"))
    assert len(keys(world, "a")) == 9
    world.done(KvDeleteTree("a"))
    assert keys(world, "a") == ()


def test_keys_are_counted_in_bytes(world: StateHarness) -> None:
    long = "\U0001f511" * 125
    world.machine.apply(1, [(1, entry(KvPut(f"{long}{number}", b""))) for number in range(9_000)])
    for keys_only in (True, False):
        with pytest.raises(InvalidError, match="longer prefix"):
            world.ask(KvList("", keys_only))


def keys(world: StateHarness, prefix: str) -> tuple[str, ...]:
    return world.get(Keys, KvList(prefix, keys_only=True)).keys


@pytest.mark.parametrize("key", ["", "a\0b", "x" * 513, "é" * 257])
def test_impossible_keys(world: StateHarness, key: str) -> None:
    assert "512 bytes" in world.failed(KvPut(key, b""))


def test_keys_are_longer_from_level_3_on(world: StateHarness) -> None:
    world.done(RaiseFeatureLevel(world.term, 3))
    world.done(KvPut("é" * 1024, b""))
    assert "2048 bytes" in world.failed(KvPut("é" * 1024 + "x", b""))


def test_limits_of_value_and_flags(world: StateHarness) -> None:
    world.done(KvPut("a", bytes(512 * 1024)))
    world.failed(KvPut("a", bytes(512 * 1024 + 1)))
    world.failed(KvPut("a", b"", flags=-1))
    world.done(KvPut("x" * 512, b""))


# --- session locks on keys ------------------------------------------------------------------------------------------------


def test_sessions_that_are_none(world: StateHarness) -> None:
    assert world.failed(KvPut("k", b"", acquire="nobody")).startswith("invalid session")
    assert world.failed(KvPut("k", b"", acquire="")).startswith("missing session")
    assert world.failed(KvPut("k", b"", release="")).startswith("missing session")
    world.refused(KvPut("k", b"", release="nobody"))
    assert "at most one" in world.failed(KvPut("k", b"", cas=0, acquire="x"))


def test_keys_of_one_session_are_capped() -> None:
    world = StateHarness(limits=Limits(held_by_one_session=2))
    one = world.session()
    for key in "ab":
        world.done(KvPut(key, b"", acquire=one))
    world.failed(KvPut("c", b"", acquire=one), "busy")
    world.done(KvPut("a", b"x", acquire=one))


# --- the floor under reaped tombstones ------------------------------------------------------------------------------------


def test_tombstones_are_bounded_and_indexes_stay() -> None:
    world = StateHarness(limits=Limits(topics=16))
    seen: dict[str, int] = {}
    for number in range(100):
        key = f"k{number % 40}"
        world.done(KvPut(key, b"") if number % 3 else KvDelete(key))
        world.done(KvDelete(key))
        for asked in seen:
            index = world.ask(KvGet(asked)).index
            assert index >= seen[asked]
            seen[asked] = index
        whole = world.ask(KvList("k")).index
        assert whole >= max(seen.values(), default=1)
        seen[key] = world.ask(KvGet(key)).index
        assert world.machine.row_counts["topics"] <= 18
    world.done(RegisterClient())
    assert world.machine.verify()


def test_no_key_passes_for_another_one_in_etcd(world: StateHarness) -> None:
    """Who may write `a/` but not `a/b/` could make a key that etcd's clients see beneath `a/b/`."""
    forged = f"a/{spelled(b'b/c')}"
    assert bytes_of(forged) == b"a/b/c"
    world.done(KvPut(forged, b"1"))
    world.done(RaiseFeatureLevel(world.term, 7))
    world.failed(KvPut(forged, b"2"))
    for key in (b"a/b/c", b"a/\0", b"a/\xff\xfe", "a/\u00e9".encode(), "a/\U0010fe41".encode()):
        world.done(KvPut(text_of(key), b"1"))


def test_a_key_of_a_lost_session_is_free_after_its_delay_which_is_then_forgotten(world: StateHarness) -> None:
    one, two = world.session("s1"), world.session("s2")
    world.done(KvPut("k", b"1", acquire=one))
    world.done(DestroySession(one))
    world.time += 15 * SECOND - 1
    world.refused(KvPut("k", b"", acquire=two))
    world.time += 1
    world.done(KvPut("k", b"", acquire=two))
    assert world.content()["kv_delays"] == []
