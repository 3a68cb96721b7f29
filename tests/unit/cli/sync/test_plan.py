"""Tests of the plan, its transactions and its printed form."""

import msgspec
import pytest

from coordd.client.recipes import semaphores
from coordd.errors import ConfigError, ConflictError
from coordd.messages.codec import MAX_COMMAND_BYTES
from coordd.messages.command import KvDelete, KvPut, Transaction
from coordd.messages.query import KvPair
from coordd.state.keys import transactions
from coordd.state.limits import Limits
from coordd_cli.sync.diff import change_lines
from coordd_cli.sync.plan import MAX_KEY_BYTES, MAX_STEPS, Change, make_plan, split_into_transactions, with_prefix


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
    batches = split_into_transactions([Change("é" * 1024, None, bytes(size))] * count)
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
    assert list(change_lines(Change("k", None if old is None else pair("k", old), new))) == lines


@pytest.mark.parametrize("count", [1, 30])
def test_control_characters_are_escaped(count: int) -> None:
    text = "\x1b[2J\r\x9b\u202e\n"
    assert all(line.isprintable() for line in change_lines(Change(text, None, text.encode() * count)))
