"""The watch history's table has the rows and digest of an ordinary one, with fewer statements."""

import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing

import pytest

from coordd.messages.command import KvPut
from coordd.state.file.connections import DamagedStateError
from coordd.state.file.stored_table import MODULUS, Key
from coordd.state.file.tables import Delta, Table
from coordd.state.keys.schema import KeyEventRow
from coordd.state.rows import Rows
from tests.support.seeds import seeds
from tests.support.state.empty import open_state
from tests.support.state.harness import StateHarness, entry, trace
from tests.support.state.ranges import put_all, with_history


def event(revision: int, place: int) -> KeyEventRow:
    return KeyEventRow(revision, place, 0, 0, "key", 0, 0, 0, 0, 0, "", b"value")


def before(revision: int) -> Callable[[KeyEventRow], bool]:
    return lambda row: row.revision < revision


def random_history(seed: int) -> Iterator[object]:
    """Change the events at random, and yield everything that a caller or the scrubber can see."""
    rng, revision, deltas = random.Random(seed), 0, list[Sequence[Delta] | None]()
    with closing(open_state()) as machine:
        rows, events = machine.file.rows, machine.file.rows.key_events
        events.observe(deltas.append)
        for _ in range(30):
            rows.connection.execute("BEGIN")
            count = events.count
            for _ in range(rng.choice([1, 40])):
                revision += 1
                change_events(rows, rng, revision)
                recent = [events.get(revision - rng.randrange(20), 1) for _ in range(3)]
                yield events.count, (events.digest + events.buffered_digest()) % MODULUS, recent
            if rng.random() < 0.2:
                rows.connection.execute("ROLLBACK")
                rows.load({"key_events": count})
                continue
            while rows.undo.marks:
                rows.undo.keep()
            rows.flush()
            rows.store_digests()
            rows.connection.execute("COMMIT")
            events.note_commit()
            sums = Counter[Key]()
            for key, delta in deltas[-1] or ():
                sums[key] += delta
            assert events.recompute() == events.digest == events.stored_digest
            yield list(events.rows()), deltas[-1] is None, {key: delta for key, delta in sums.items() if delta}


def change_events(rows: Rows, rng: random.Random, revision: int) -> None:
    events, choice = rows.key_events, rng.random()
    if choice < 0.4:
        events.add_all([event(revision, place) for place in range(1, rng.randint(2, 4))])
    elif choice < 0.65:
        events.remove_first(before(revision - rng.randrange(15)), rng.randint(1, 8))
    elif choice < 0.75:
        events.flush()
    elif choice < 0.755:
        events.clear()
    elif choice < 0.85 or not rows.undo.marks:
        rows.mark()
    elif choice < 0.95:
        rows.undo.undo(rng.randrange(len(rows.undo.marks)))
    else:
        rows.undo.keep()


@seeds(20)
def test_queue_behaves_like_an_ordinary_table(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if seed % 2:
        monkeypatch.setattr("coordd.state.file.row_cache.CACHED_ROWS", 6)
    seen = list(random_history(seed))
    monkeypatch.setattr("coordd.state.rows.QueueTable", Table)
    assert seen == list(random_history(seed))


@pytest.fixture
def expired() -> Iterator[StateHarness]:
    """Return a state with 767 expired events. Its next put drops 512 of them."""
    with closing(with_history()) as state:
        put_all(state, [b"%d" % number for number in range(767)])
        state.tick(600)
        yield state


def put_late(state: StateHarness) -> None:
    state.machine.apply(state.index + 1, [(1, entry(KvPut("late", b"")))], held=True)


def test_old_events_are_dropped_with_one_statement_and_no_flush(expired: StateHarness) -> None:
    statements = trace(expired.machine)
    put_late(expired)
    assert [sql.split()[0] for sql in statements if " key_events " in sql] == ["SELECT", "DELETE"]
    assert expired.machine.file.rows.key_events.count == 256
    expired.machine.commit()
    assert expired.machine.verify()


def test_scrub_that_begins_after_a_drop_gets_no_partial_changes(expired: StateHarness) -> None:
    put_late(expired)
    commits = list[Sequence[Delta] | None]()
    expired.machine.observe("key_events", commits.append)
    expired.machine.commit()
    assert commits == [None]


def test_written_events_are_not_cached(expired: StateHarness) -> None:
    expired.done(KvPut("late", b""))
    events = expired.machine.file.rows.key_events
    assert events.peek(expired.index, 1) is None
    assert events.need(expired.index, 1).key == "late"


def test_damaged_event_is_noticed_when_it_is_dropped(expired: StateHarness) -> None:
    expired.machine.file.rows.connection.execute("UPDATE key_events SET value = x'00' WHERE rowid = 500")
    with pytest.raises(DamagedStateError, match="key_events"):
        put_late(expired)


def test_large_batch_writes_its_events_as_it_goes() -> None:
    """The events hold the replaced values, which may be far larger than the batch."""
    with closing(with_history()) as state:
        put_all(state, [b"%d" % number for number in range(900)], bytes(4_000))

        def small_puts() -> Iterator[tuple[int, bytes]]:
            for number in range(900):
                assert len(state.machine.file.rows.key_events.changed) < 512
                yield 1, entry(KvPut(str(number), b""))

        state.machine.apply(state.index + 1, small_puts())
