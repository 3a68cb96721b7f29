"""Read-ahead fetches the rows of a batch with one statement, and changes no result."""

import random
from itertools import islice
from pathlib import Path

import pytest

from coordd.messages.command import Command, CreateSession, KvDelete, KvPut, Register
from coordd.state.file.stored_table import READ_AT_ONCE
from coordd.state.keys import read_ahead
from coordd.state.machine import Machine
from tests.support.state.harness import entry, trace

KEYS = [f"key/{number}" for number in range(12 * READ_AT_ONCE)]
ODD_KEYS = ["ü", "'", "a\0b", "", "x" * 3000]


@pytest.fixture(autouse=True)
def _tiny_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_ahead, "CACHED_ROWS", 1)


def entries(*commands: Command) -> list[tuple[int, bytes]]:
    return [(1, entry(command, 1)) for command in commands]


def opened(path: Path) -> Machine:
    """Return a state machine that has all keys on disk and none in its cache."""
    machine = Machine.open(str(path))
    machine.apply(1, entries(*(KvPut(key, b"old") for key in KEYS)))
    machine.close()
    return Machine.open(str(path))


def reads_of_keys(machine: Machine, batch: list[tuple[int, bytes]]) -> int:
    seen = trace(machine)
    first = machine.applied + 1
    machine.apply(first, machine.read_ahead(first, batch))
    return sum(text.startswith("SELECT key") for text in seen)


def test_many_old_rows_are_read_with_one_statement(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_ahead, "CACHED_ROWS", len(KEYS) - 1)
    puts = [KvPut(key, b"new") for key in KEYS]
    assert reads_of_keys(opened(tmp_path / "a"), entries(*puts)) == 12
    few = [KvPut(key, b"new") for key in KEYS[:2]]
    assert reads_of_keys(opened(tmp_path / "b"), entries(*few)) == 2


def test_keys_that_all_fit_into_memory_are_not_read_ahead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_ahead, "CACHED_ROWS", len(KEYS))
    puts = [KvPut(key, b"new") for key in KEYS]
    assert reads_of_keys(opened(tmp_path / "a"), entries(*puts)) == len(KEYS)


def test_large_values_are_not_read_ahead(tmp_path: Path) -> None:
    machine = opened(tmp_path / "a")
    large = entries(*(KvPut(key, b"x" * 5000) for key in KEYS[:20]))
    assert reads_of_keys(machine, large) == 1
    assert reads_of_keys(machine, large) == 1 + 20


def test_split_batch_is_read_ahead_once(tmp_path: Path) -> None:
    machine = opened(tmp_path / "a")
    batch = entries(*(KvPut(f"new/{number}", b"") for number in range(READ_AT_ONCE)))
    statements = trace(machine)
    while batch:
        first = machine.applied + 1
        machine.apply(first, islice(machine.read_ahead(first, batch), 1))
        batch = batch[1:]
    assert sum(" IN (" in text for text in statements) == 1


def test_read_ahead_pauses_after_a_miss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A key that is not found in advance is looked up twice."""
    monkeypatch.setattr(read_ahead, "_PAUSE_ENTRIES", 2 * READ_AT_ONCE)
    machine = opened(tmp_path / "a")
    statements = trace(machine)
    first = machine.applied + 1
    machine.apply(first, machine.read_ahead(first, entries(*(KvPut(f"new/{n}", b"") for n in range(6 * READ_AT_ONCE)))))
    assert sum(" IN (" in text for text in statements) == 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_read_ahead_does_not_change_the_state(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    plain, ahead = opened(tmp_path / "a"), opened(tmp_path / "b")

    def command() -> Command:
        key = rng.choice(KEYS + ODD_KEYS)
        put = KvPut(key, rng.randbytes(rng.choice((0, 20, 5000))), cas=rng.choice((None, None, 0, 5)))
        return rng.choice((put, put, put, KvDelete(key), Register("n", "10.0.0.1"), CreateSession("s", "n")))

    for _ in range(10):
        batch = entries(*(command() for _ in range(rng.randrange(1, 200))))
        first = plain.applied + 1
        assert ahead.apply(first, ahead.read_ahead(first, batch), held=True) == plain.apply(first, batch, held=True)
        assert ahead.digest == plain.digest
    ahead.commit()
    assert ahead.verify()
