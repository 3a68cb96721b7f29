"""Tests of the plan, its transactions and its printed form."""

import json
import random
import re

import msgspec
import pytest

from coordd.client.recipes import semaphores
from coordd.errors import ConfigError, ConflictError
from coordd.messages.codec import MAX_COMMAND_BYTES
from coordd.messages.command import KvDelete, KvPut, Transaction
from coordd.messages.query import KvPair
from coordd.state.keys import transactions
from coordd.state.limits import Limits
from coordd_cli.keys.sync.diff import change_lines
from coordd_cli.keys.sync.matching import BoundedMatcher
from coordd_cli.keys.sync.plan import (
    MAX_KEY_BYTES,
    MAX_STEPS,
    SyncChange,
    make_plan,
    split_into_transactions,
    with_prefix,
)


def pair(key: str, value: bytes = b"old", flags: int = 0, session: str = "") -> KvPair:
    return KvPair(key, value, flags, 3, 7, 0, 1, session)


def test_plan_swaps_only_what_differs_and_deletes_last() -> None:
    desired, current = {"same": b"old", "edit": b"", "new": b""}, [pair("a"), pair("same"), pair("edit", flags=5)]
    writes = [KvPut("edit", b"", 5, cas=7), KvPut("new", b"", cas=0)]
    for prune, commands, kept in ((False, writes, ["a"]), (True, [*writes, KvDelete("a", cas=7)], [])):
        plan = make_plan(desired, current, prune=prune)
        assert ([change.step().change for change in plan.changes], plan.unchanged, plan.kept) == (commands, 1, kept)


@pytest.mark.parametrize("held", [pair("a", session="s"), pair("a", flags=semaphores.FLAGS)])
def test_held_key_is_neither_pruned_nor_changed(held: KvPair) -> None:
    assert make_plan({}, [held], prune=True) == ([], 0, ["a"])
    assert make_plan({"a": b"old"}, [held], prune=True) == ([], 1, [])
    with pytest.raises(ConflictError, match="session, lease or lock: a"):
        make_plan({"a": b"new"}, [held], prune=False)


@pytest.mark.parametrize("name", ["", "é" * 1025, "a\0"], ids=["empty", "long", "nul"])
def test_invalid_key_is_refused(name: str) -> None:
    with pytest.raises(ConfigError, match="invalid key"):
        with_prefix("", {name: b""})


def test_limits_are_the_servers() -> None:
    assert (transactions.MAX_STEPS, Limits().key_bytes) == (MAX_STEPS, MAX_KEY_BYTES)


@pytest.mark.parametrize(
    ("count", "size", "lengths"),
    [(0, 0, []), (256, 1, [256]), (257, 1, [256, 1]), (4, 500_000, [3, 1]), (256, 4200, [249, 7])],
)
def test_transactions_fit_the_limits(count: int, size: int, lengths: list[int]) -> None:
    batches = split_into_transactions([SyncChange("é" * 1024, None, bytes(size))] * count)
    assert [len(batch) for batch in batches] == lengths
    for batch in batches:
        assert len(msgspec.msgpack.encode(Transaction(tuple(change.step() for change in batch)))) < MAX_COMMAND_BYTES


@pytest.mark.parametrize(
    ("old", "new", "lines"),
    [
        (b"1", b"1\n", ['~ k: "1" -> "1\\n"']),
        (b"\xff", None, ["- k: (1 bytes)"]),
        (None, b"\n" * 3000, ["+ k: (3000 bytes)"]),
        (
            b"a\nb\n",
            b"a\nb",
            ["~ k:", "    @@ -1,2 +1,2 @@", "     a", "    -b", "    +b", "    \\ No newline at end of value"],
        ),
    ],
    ids=["inline", "binary", "long", "lines"],
)
def test_change_is_printed(old: bytes | None, new: bytes | None, lines: list[str]) -> None:
    assert list(change_lines(SyncChange("k", None if old is None else pair("k", old), new))) == lines


@pytest.mark.parametrize("count", [1, 30])
def test_control_characters_are_escaped(count: int) -> None:
    text = "\x1b[2J\r\x9b\u202e\n"
    assert all(line.isprintable() for line in change_lines(SyncChange(text, None, text.encode() * count)))


def printed(old: list[str], new: list[str]) -> list[str]:
    """Return the lines of a unified diff, without the heading and the indentation."""
    before, after = ("".join(f"{line}\n" for line in lines).encode() for lines in (old, new))
    return [line[4:] for line in change_lines(SyncChange("k", pair("k", before), after))][1:]


@pytest.mark.parametrize("distinct", [2500, 3])
def test_two_changes_in_a_long_value_are_two_hunks(distinct: int) -> None:
    old = [f"line {number % distinct}" for number in range(2500)]
    lines = printed(old, [*old[:50], "first", *old[51:2450], "second", *old[2451:]])
    assert "".join(line[0] for line in lines) == "@   -+   " * 2
    assert lines[::9] == ["@@ -48,7 +48,7 @@", "@@ -2448,7 +2448,7 @@"]


def test_long_line_is_shortened_to_its_changes() -> None:
    old = json.dumps({f"k{number}": number for number in range(2000)})
    _, removed, added = printed([old], [old.replace(": 70,", ": 71,").replace(": 1900,", ": 5,")])
    assert re.fullmatch(r'-.*….*"k70": 70,.*….*"k1900": 1900,.*….*', removed)
    assert re.fullmatch(r'\+.*….*"k70": 71,.*….*"k1900": 5,.*….*', added)
    assert len(added) < 250


@pytest.mark.parametrize("max_steps", [0, 20, 10_000])
def test_edits_rebuild_both_sides_with_any_budget(max_steps: int) -> None:
    for _ in range(300):
        old, new = (random.choices(letters, k=random.randrange(12)) for letters in ("abcx", "abcy"))
        edits = BoundedMatcher(old, new, max_steps).get_opcodes()
        assert [item for _, start, end, _, _ in edits for item in old[start:end]] == old
        assert [item for tag, a, b, c, d in edits for item in (old[a:b] if tag == "equal" else new[c:d])] == new


@pytest.mark.slow
def test_value_that_exceeds_the_budget_is_shown_by_size() -> None:
    old = [str(number) for number in range(50_000)]
    assert printed(old, old[::-1]) == []
