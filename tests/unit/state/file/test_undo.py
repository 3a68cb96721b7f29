"""A batch that fails undoes only itself, wherever it fails, and leaves no trace."""

import random
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from coordd.errors import InvariantError, StorageError
from coordd.messages import command as c
from coordd.messages.key_index import Selector
from coordd.messages.keyspace import SetHistory
from coordd.messages.levels import SUPPORTED
from coordd.messages.refusals import Refused
from coordd.state.file.meter import Meter, OverBudgetError
from coordd.state.file.stored_table import MODULUS
from coordd.state.file.tables import Delta, Table
from coordd.state.limits import Limits
from coordd.state.machine import Machine
from coordd.types import Term
from tests.support.seeds import seeds
from tests.support.state.empty import open_state
from tests.support.state.harness import SECOND, entry, rows, trace
from tests.unit.state import recording
from tests.unit.state.random_logs import make_log, random_command, random_steps

Entries = Sequence[tuple[Term, bytes]]
GARBAGE = 99, b"no entry"
LIMITS = Limits(topics=8, replies_for_one_client=6)


class Replica:
    """A state machine, and everything that it has shown to its observers."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.machine = open_state(limits=limits)
        self.key_log = self.machine._rows.key_log.open(Selector("", True), 0)
        self.deltas = Counter[object]()
        self.replaced = list[str]()
        self._digests = dict(self.machine.digests)
        for table in self.machine._rows.tables:
            table.observe(partial(self._committed, table))

    def _committed(self, table: Table[Any], deltas: Sequence[Delta] | None) -> None:
        if deltas is None:
            self.replaced.append(table.name)
        else:
            assert (self._digests[table.name] + sum(delta for _, delta in deltas)) % MODULUS == table.digest
            for key, delta in deltas:
                self.deltas[table.name, key] += delta
        self._digests[table.name] = table.digest

    def hold(self, batch: Entries, budget: int | None = None) -> object:
        results = self.machine.apply(self.machine.applied + 1, batch, held=True, budget=budget)
        return results, self.machine.changes

    def position(self) -> object:
        """`next_due` is left out: it is only a lower bound, which a whole rollback recomputes."""
        machine, context = self.machine, self.machine._rows
        fields = context.index, context.now, context.unsettled.copy(), context.changelog._terms
        return machine.applied, machine.digest, machine.row_counts, machine.configuration, fields

    def outcome(self) -> dict[str, object]:
        self.machine.commit()
        assert self.machine.verify()
        changelog = self.machine._rows.changelog
        return {
            "rows": rows(self.machine),
            "digests": self.machine.digests,
            "key log": (self.key_log.floor, list(self.key_log.writes)),
            "changelog": ({topic: log.last for topic, log in changelog._by_topic.items()}, changelog._terms),
            "deltas": ({key: delta for key, delta in self.deltas.items() if delta}, self.replaced),
        }


@pytest.fixture
def replicas(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., tuple[Replica, Replica]]]:
    """Open a clean replica, and one on which the budget n ends at the meter's n-th check in the batch."""
    spend, reapply, opened = Meter.spend, Machine._reapply, list[Replica]()

    def only_roll_back(machine: Machine, entries: list[tuple[Term, bytes]]) -> None:
        assert not entries, "held entries were reapplied"
        reapply(machine, entries)

    monkeypatch.setattr(Meter, "spend", lambda meter, units: spend(meter, 1))
    monkeypatch.setattr(Meter, "next_item", lambda meter: None)
    monkeypatch.setattr("coordd.state.file.meter._STEPS", 20)
    monkeypatch.setattr("coordd.state.file.meter._STEPS_COST", 1)
    monkeypatch.setattr("coordd.state.rows._MAX_BUFFERED_ROWS", 16)
    monkeypatch.setattr("coordd.state.machine.applier.INITIAL_WORK", 10**9)  # so that both commit at the same entries
    monkeypatch.setattr(Machine, "_reapply", only_roll_back)

    def open_both(limits: Limits | None = None) -> tuple[Replica, Replica]:
        opened.extend((Replica(limits), Replica(limits)))
        opened[-1].machine.count_steps()
        return opened[-2], opened[-1]

    yield open_both
    for replica in opened:
        replica.machine.close()


def hold_after_aborts(replica: Replica, batch: Entries, growth: float = 0.0) -> object:
    """Abort the batch at each check of the meter, or ever fewer with `growth`, until it succeeds."""
    before, budget = replica.position(), 0
    while True:
        try:
            return replica.hold(batch, budget)
        except OverBudgetError:
            assert replica.position() == before
        budget += 1 + int(budget * growth)


def draw(rng: random.Random) -> c.Command:
    key = rng.choice("abcd")
    changes = [c.KvPut(key, rng.randbytes(2)), c.KvDelete(rng.choice("abcd")), c.KvDeleteTree(rng.choice("abcd"))]
    steps = [c.Step(change=change) for change in rng.sample(changes, rng.randint(1, 3))]
    others: list[c.Command] = [
        *changes,
        c.Transaction(tuple(steps)),
        c.Transaction((*steps, c.Step(change=c.KvPut(key, b"", cas=1)))),  # fails
        c.RegisterClient(id=rng.choice([2, 3])),
        c.ExpireClients(1, rng.choice([(), (), (2,), (3,)])),
        SetHistory(enabled=rng.random() < 0.8),
    ]
    return rng.choice(others) if rng.random() < 0.5 else random_command(rng)


def random_batches(rng: random.Random, count: int) -> Iterator[Entries]:
    steps = [(command, (*header[:3], rng.randrange(4))) for command, header in random_steps(rng, count, draw)]
    log = make_log([(c.RaiseFeatureLevel(1, SUPPORTED), (0, 0, 0, 0)), *steps])
    while log:
        size = rng.randint(1, 4)
        yield log[:size]
        log = log[size:]


@pytest.mark.slow
@seeds(40, in_the_gate=1)
def test_random_log_aborted_at_every_point_equals_a_clean_one(
    replicas: Callable[..., tuple[Replica, Replica]], monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Entries that never succeed are mixed in, because a repeated entry could hide its own leftovers."""
    if seed % 3 == 2:
        monkeypatch.setattr("coordd.state.file.row_cache.CACHED_ROWS", 6)
    rng = random.Random(seed)
    clean, aborted = replicas(LIMITS)
    batches = list(random_batches(rng, 120))
    for number, batch in enumerate(batches):
        if decoys := batches[number + 1 : number + 4]:
            with pytest.raises(InvariantError, match="unknown kind"):
                hold_after_aborts(aborted, [*rng.choice(decoys), GARBAGE])
        assert hold_after_aborts(aborted, batch) == clean.hold(batch)
        assert aborted.position() == clean.position()
        if rng.random() < 0.1:
            assert aborted.outcome() == clean.outcome()
    assert aborted.outcome() == clean.outcome()


@pytest.mark.slow
def test_cleanup_of_the_watch_history_can_be_aborted(
    replicas: Callable[..., tuple[Replica, Replica]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd.state.keys.retention._LOOK_EVERY", 4)
    monkeypatch.setattr("coordd.state.keys.retention._DROPPED_AT_ONCE", 4)
    clean, aborted = replicas()
    setup = [(1, entry(c.RaiseFeatureLevel(1, SUPPORTED))), (1, entry(SetHistory())), *puts("k", 14)]
    assert aborted.hold(setup) == clean.hold(setup)
    assert aborted.outcome() == clean.outcome()
    for minutes in range(2, 14, 2):
        batch = [(1, entry(c.KvPut(key, b""), time=minutes * 60 * SECOND)) for key in "abc"]
        with pytest.raises(InvariantError, match="unknown kind"):
            hold_after_aborts(aborted, [*batch, GARBAGE])
        assert hold_after_aborts(aborted, batch) == clean.hold(batch)
    assert aborted.outcome() == clean.outcome()
    assert aborted.machine.row_counts["key_events"] < 20  # of 32


@pytest.mark.slow
def test_every_kind_of_command_can_be_aborted(replicas: Callable[..., tuple[Replica, Replica]]) -> None:
    clean, aborted = replicas()
    for index, logged in enumerate(recording.log(), 1):
        with pytest.raises(InvariantError, match="unknown kind"):
            aborted.hold([logged, GARBAGE])
        assert hold_after_aborts(aborted, [logged], growth=0.7) == clean.hold([logged])
        if index % 100 == 0:
            aborted.machine.commit()
            clean.machine.commit()
    assert aborted.outcome() == clean.outcome()


@pytest.mark.parametrize("seed", range(3))
def test_command_with_a_bug_at_its_end_equals_one_that_did_nothing(
    replicas: Callable[..., tuple[Replica, Replica]], monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    def plant(machine: Machine, *, runs: bool) -> None:
        run = machine._commands.run

        def buggy(command: c.Command) -> object:
            if machine.applied % 5 or type(command) is c.RaiseFeatureLevel:
                return run(command)
            if runs:
                with suppress(Refused):
                    run(command)
            raise RecursionError

        monkeypatch.setattr(machine._commands, "run", buggy)

    clean, aborted = replicas(LIMITS)
    plant(clean.machine, runs=False)
    plant(aborted.machine, runs=True)
    for batch in random_batches(random.Random(seed), 200):
        assert aborted.hold(batch) == clean.hold(batch)
    assert aborted.outcome() == clean.outcome()


def puts(prefix: str, count: int) -> Entries:
    return [(1, entry(c.KvPut(f"{prefix}{number}", b"value"))) for number in range(count)]


@pytest.fixture
def machine() -> Iterator[Machine]:
    with closing(open_state()) as machine:
        machine.count_steps()
        machine.apply(1, puts("k", 600))
        yield machine


def test_cost_of_an_abort_does_not_depend_on_the_held_entries(machine: Machine) -> None:
    costs = []
    for count in (1, 900):
        machine.apply(machine.applied + 1, puts("held", count), held=True)
        machine._rows.flush()
        used = machine.meter.used
        with pytest.raises(OverBudgetError):
            machine.apply(machine.applied + 1, [(1, entry(c.KvDeleteTree("k")))], held=True, budget=5_000)
        costs.append(machine.meter.used - used)
    assert (len(machine.held), costs[1]) == (901, pytest.approx(costs[0], abs=300))


def test_buffered_changes_need_no_statement(machine: Machine) -> None:
    machine.apply(machine.applied + 1, puts("k", 1), held=True)
    statements = trace(machine)
    change = c.Step(change=c.KvPut("k1", b"new"))
    batch = [*puts("k", 3), (1, entry(c.Transaction((change,))))]
    machine.apply(machine.applied + 1, batch, held=True)
    with pytest.raises(InvariantError):
        machine.apply(machine.applied + 1, [*batch, GARBAGE], held=True)
    assert statements == []


def test_failing_transactions_do_not_write_earlier_changes_again(machine: Machine) -> None:
    machine.apply(machine.applied + 1, puts("held", 100), held=True)
    statements = trace(machine)
    steps = c.Step(change=c.KvDeleteTree("k599")), c.Step(change=c.KvPut("k1", b"", cas=1))
    machine.apply(machine.applied + 1, [(1, entry(c.Transaction(steps)))] * 10, held=True)
    assert sum(sql.startswith("INSERT INTO kv ") for sql in statements) == 2 * 100


def test_cpu_time_aborts_a_flush_between_two_statements(machine: Machine) -> None:
    machine.apply(machine.applied + 1, puts("held", 1), held=True)
    statements = trace(machine)
    machine.count_steps(lambda: 1000.0 * any(sql.startswith("INSERT") for sql in statements) * len(statements))
    with pytest.raises(OverBudgetError):
        machine.apply(machine.applied + 1, puts("k", 1_100), budget=1_000_000)
    assert 0 < sum(sql.startswith("INSERT") for sql in statements) < 100
    assert ("ROLLBACK" in statements, len(machine.held)) == (False, 1)


def test_held_entries_are_reapplied_if_sqlite_has_rolled_them_back(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def without_memory(*_: object) -> None:
        machine._connection.execute("ROLLBACK")
        raise MemoryError

    machine.apply(machine.applied + 1, puts("held", 10), held=True)
    digest = machine.digest
    monkeypatch.setitem(machine._commands._apply, c.KvDelete, without_memory)
    with pytest.raises(MemoryError):
        machine.apply(machine.applied + 1, [*puts("lost", 1), (1, entry(c.KvDelete("k1")))], held=True)
    machine.commit()
    assert (machine.digest, machine.verify()) == (digest, True)


@pytest.mark.parametrize("error", [MemoryError(), sqlite3.OperationalError("disk I/O error")], ids=repr)
def test_failed_undo_of_an_aborted_batch_is_fatal(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    """After OverBudgetError the server would continue, and commit half of a command."""
    machine.apply(machine.applied + 1, puts("held", 1), held=True)
    monkeypatch.setattr(machine._rows.undo, "undo", Mock(side_effect=error))
    with pytest.raises(StorageError, match="restart"):
        machine.apply(machine.applied + 1, [(1, entry(c.KvDeleteTree("k")))], held=True, budget=5_000)


def test_row_that_is_added_over_a_buffered_deletion_is_undone(machine: Machine) -> None:
    context = machine._rows
    row = context.kv.need("k1")._replace(key="new")
    context.kv.add(row)
    context.kv.delete("new")
    depth = context.mark()
    context.kv.add(row)
    context.undo.undo(depth)
    assert context.kv.get("new") is None
