"""Work that exceeds its budget is aborted without effect, or paused with the same result."""

from collections.abc import Iterator
from itertools import count, pairwise
from pathlib import Path

import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import InvalidError, InvariantError
from coordd.messages.command import Command, KvDelete, KvDeleteTree, KvPut, RaiseFeatureLevel, encode
from coordd.messages.entry import CommandHeader, encode_command
from coordd.messages.keyspace import SetHistory
from coordd.messages.levels import SUPPORTED
from coordd.messages.query import KvGet, KvList, KvPairs
from coordd.state.file.meter import OverBudgetError
from coordd.state.machine import Machine, StateView
from coordd.state.topics import KV_PREFIX, PrefixIndexes
from coordd.types import Term
from tests.support.state.harness import result_of

pytestmark = pytest.mark.slow


KEYS = 600
PREFIX = ((KV_PREFIX, "k"),)


def entries(*commands: Command) -> list[tuple[Term, bytes]]:
    return [(1, encode_command(CommandHeader(0, 0, 0, 0), encode(command))) for command in commands]


def with_keys(path: str) -> Machine:
    machine = Machine.open(path)
    machine.count_steps()
    machine.apply(1, entries(*(KvPut(f"k{number}", b"v") for number in range(KEYS))))
    return machine


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "state.db")


@pytest.fixture
def machine(path: str) -> Iterator[Machine]:
    machine = with_keys(path)
    yield machine
    machine.close()


def test_aborted_query_keeps_the_held_entries(machine: Machine) -> None:
    machine.apply(KEYS + 1, entries(KvPut("held", b"")), held=True)
    for budget in (0, 50, 500, 2_000):
        before = machine.meter.used
        with pytest.raises(OverBudgetError):
            machine.meter.run(lambda: machine.query(KvList("k"), ALLOW_ALL), budget)
        assert machine.meter.used - before <= budget + 256
    machine.commit()
    assert (machine.row_counts["kv"], machine.verify()) == (KEYS + 1, True)


def test_steps_count_even_if_no_row_is_returned(machine: Machine) -> None:
    with pytest.raises(OverBudgetError):
        machine.meter.run(lambda: machine.topic_index(PREFIX), 50)


def test_cpu_time_ends_a_budget_that_steps_have_not_used_up(machine: Machine) -> None:
    machine.count_steps(count(0.0, 0.5).__next__)
    machine.query(KvList("k1"), ALLOW_ALL)
    with pytest.raises(OverBudgetError):
        machine.meter.run(lambda: machine.topic_index(PREFIX), 1_000_000)


def test_other_errors_pass_through_the_meter(machine: Machine) -> None:
    def fail() -> None:
        raise InvalidError("no")

    with pytest.raises(InvalidError):
        machine.meter.run(fail, 10)


@pytest.mark.parametrize("budget", [100, 3_000, 6_000])
def test_aborted_batch_has_no_effect_and_pauses_change_no_result(machine: Machine, budget: int) -> None:
    held, batch = entries(KvPut("held", b"")), entries(KvPut("a", b""), KvDeleteTree("k"), KvPut("b", b""))
    reference = with_keys(":memory:")
    expected = reference.apply(KEYS + 1, held + batch)[1:]
    reference.close()
    machine.apply(KEYS + 1, held, held=True)
    before = machine.digest, machine.row_counts, machine.applied
    with pytest.raises(OverBudgetError):
        machine.apply(KEYS + 2, batch, held=True, budget=budget)
    assert (machine.digest, machine.row_counts, machine.applied, machine.aborted_at) == (*before, KEYS + 3)

    machine.commit()  # as a server does before a long entry
    used = [machine.meter.used]

    def pause() -> bool:
        used.append(machine.meter.used)
        return True

    assert machine.apply(KEYS + 2, batch, budget=budget, pause=pause) == expected
    assert max(after - earlier for earlier, after in pairwise(used)) <= budget + 256
    assert (machine.digests, machine.verify()) == (reference.digests, True)


def test_many_small_entries_do_not_add_up_to_a_long_one(machine: Machine) -> None:
    machine.apply(KEYS + 1, entries(*(KvDelete(f"k{number}") for number in range(500))), budget=200)
    assert machine.row_counts["kv"] == KEYS - 500


def test_much_work_is_committed_so_that_a_commit_stays_short(machine: Machine) -> None:
    for _ in range(5):
        machine.apply(machine.applied + 1, entries(*[KvDeleteTree("k", until=1)] * 100), held=True)
    assert len(machine.held) < 500


def test_snapshot_stays_at_its_index(machine: Machine, path: str) -> None:
    snapshot = machine.snapshot(path)
    assert snapshot is not None
    snapshot.stand_in_for(machine)
    expected = machine.query(KvList("k"), ALLOW_ALL)
    machine.apply(KEYS + 1, entries(KvDeleteTree("k")))
    assert snapshot.query(KvList("k"), ALLOW_ALL) == expected
    assert snapshot.snapshot(path) is None
    snapshot.close()


def test_snapshot_and_empty_view_can_only_read(machine: Machine, path: str) -> None:
    for view, keys in ((machine.snapshot(path), KEYS), (StateView.empty(), 0)):
        assert type(view) is StateView
        assert (view.applied, view.row_counts["kv"], len(view.held)) == (keys, keys, 0)
        assert not {"apply", "commit", "checkpoint", "release_pages", "file"} & set(dir(view))
        view.close()


def test_prefix_index_is_learned_from_snapshots_despite_concurrent_writes(machine: Machine, path: str) -> None:
    for key in ("k-first", "k-second"):
        with pytest.raises(OverBudgetError):
            machine.meter.run(lambda: machine.topic_index(PREFIX), 50)
        snapshot = machine.snapshot(path)
        assert snapshot is not None
        snapshot.topic_index(PREFIX)
        machine.apply(machine.applied + 1, entries(KvPut(key, b"")))
        machine.learn_from(snapshot)
        snapshot.close()
    assert machine.meter.run(lambda: machine.topic_index(PREFIX), 50) == KEYS + 2


def test_prefix_index_of_a_current_snapshot_is_learned_at_once() -> None:
    own, scanned = PrefixIndexes(), PrefixIndexes()
    scanned.keep("k", 5)
    own.learn(scanned, 7, 7)
    assert own.get("k") == 5


def test_clearing_a_table_counts_its_rows_although_it_takes_one_step(machine: Machine) -> None:
    machine.apply(KEYS + 1, entries(RaiseFeatureLevel(1, SUPPORTED), SetHistory(), KvDeleteTree("k")))
    assert machine.row_counts["key_events"] == KEYS
    with pytest.raises(OverBudgetError):
        machine.apply(machine.applied + 1, entries(SetHistory(enabled=False)), budget=KEYS // 2)


def test_rollback_of_many_rows_drops_the_cache(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.state.file.row_cache.CACHED_ROWS", 100)
    with pytest.raises(InvariantError):
        machine.apply(KEYS + 1, [*entries(KvDeleteTree("k"), KvDeleteTree("none")), (1, b"no entry")])
    assert result_of(machine, KvPairs, KvGet("k99")).pairs


def test_prefix_index_stays_cached_after_an_aborted_entry(machine: Machine) -> None:
    index = machine.topic_index(PREFIX)
    with pytest.raises(OverBudgetError):
        machine.apply(KEYS + 1, entries(KvDeleteTree("k")), budget=100)
    assert machine.meter.run(lambda: machine.topic_index(PREFIX), 0) == index


@pytest.mark.parametrize("command", [KvDeleteTree("k1"), KvPut("k1", b"new"), KvPut("new", b"")])
def test_rollback_keeps_only_committed_rows_cached(machine: Machine, command: Command) -> None:
    with pytest.raises(InvariantError):  # the deletion of a tree flushes the command's row
        machine.apply(KEYS + 1, [*entries(command, KvDeleteTree("none")), (1, b"no entry")])
    assert machine.cached_answer(KvGet("k599")) is not None
    for key, values in (("k1", [b"v"]), ("new", [])):
        assert [pair.value for pair in result_of(machine, KvPairs, KvGet(key)).pairs] == values


def test_prefix_indexes_are_dropped_instead_of_updated_for_very_many_keys(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd.state.machine.applier._MANY_CHANGES", 100)
    machine.topic_index(PREFIX)
    machine.apply(KEYS + 1, entries(KvDeleteTree("k")), budget=1_000, pause=lambda: True)
    before = machine.meter.used
    machine.publish(KEYS + 1)
    assert (machine.meter.used, machine.topic_index(PREFIX)) == (before, KEYS + 1)
