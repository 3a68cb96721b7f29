"""The history of keys, and operations with etcd's semantics."""

import random
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from coordd.errors import CompactedError, RequestError
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages.key_bytes import text_of
from coordd.state.keys import etcd_operations, mvcc_reads
from coordd.state.limits import Limits
from tests.support.seeds import seeded_rng
from tests.support.state.harness import SECOND, StateHarness
from tests.unit.state.keys.history_model import HistoryModel, RefusedError

pytestmark = pytest.mark.slow


MINUTE = 60 * SECOND


@pytest.fixture
def mvcc(state: StateHarness) -> StateHarness:
    """Return a state at feature level 5 with the watch history enabled."""
    state.raise_level(5)
    state.done(k.SetHistory())
    return state


def change(state: StateHarness, operation: k.Operation) -> k.OperationResult:
    outcome = state.run(k.KvChange(operation))
    assert isinstance(outcome, k.KvOutcome), outcome
    assert outcome.index == state.index
    return outcome.result


def read(state: StateHarness, operation: k.Operation) -> k.OperationResult:
    return state.get(k.KvOutcome, k.KvRead(operation)).result


def keys(state: StateHarness, key: str = "", end: str | None = "", **fields: object) -> list[str]:
    result = read(state, replace(k.ReadRange(key, end), **fields))
    assert isinstance(result, k.Range)
    return [pair.key for pair in result.pairs]


def page(state: StateHarness, query: k.ListKvEvents) -> k.KvEvents:
    return state.get(k.KvEvents, query)


def events(
    state: StateHarness, key: str = "", end: str | None = "", revision: int = 0, previous: bool = True
) -> list[k.KvEvent]:
    """Return the events of all pages."""
    collected = list[k.KvEvent]()
    query = k.ListKvEvents(key, end, revision, previous=previous)
    while True:
        result = page(state, query)
        collected += result.events
        if not result.more:
            return collected
        query = replace(query, revision=result.revision, place=result.place)


def info(state: StateHarness) -> k.HistoryInfo:
    return state.get(k.HistoryInfo, k.GetHistory())


def error_code(action: Callable[[], object]) -> str:
    with pytest.raises(RequestError) as raised:
        action()
    return raised.value.code


# --- against the model --------------------------------------------------------------------------------------------------

BYTES = [text_of(key) for key in (b"a/\x80", b"\0\xc3", b"\xf8")]
TEXT_NAMES = ["a", "a/1", "a/2", "b", "ü"]
NAMES = [*TEXT_NAMES, *BYTES]
VALUES = [b"", b"1", b"2"]
LEASES = ["l1", "l2"]
ENDS = [None, None, "", "a0", "b", "a", *BYTES]


def draw_operation(rng: random.Random, model: HistoryModel, depth: int = 0) -> k.Operation:
    key, end = rng.choice(NAMES), rng.choice(ENDS)
    match rng.randrange(8 if depth < 3 else 6):
        case 0 | 1 | 2:
            value = rng.choice([None, *VALUES])
            return k.Put(key, value, rng.choice([None, "", "", *LEASES]), rng.random() < 0.5)
        case 3:
            return k.DeleteRange(key, end, rng.random() < 0.5)
        case 4 | 5:
            return draw_read(rng, model)
        case _:
            lists = [tuple(draw_operation(rng, model, depth + 1) for _ in range(rng.randrange(3))) for _ in range(2)]
            return k.Choice(tuple(draw_comparison(rng, model) for _ in range(rng.randrange(3))), *lists)


def draw_comparison(rng: random.Random, model: HistoryModel) -> k.Compare:
    number = rng.choice([0, 1, 2, model.revision, model.revision - 1])
    return k.Compare(
        rng.choice(NAMES),
        rng.choice(["version", "create", "modify", "value", "lease"]),
        rng.choice(["=", "!=", ">", "<"]),
        number,
        rng.choice(VALUES),
        rng.choice(["", *LEASES]),
        rng.choice(ENDS),
    )


def draw_read(rng: random.Random, model: HistoryModel) -> k.ReadRange:
    def some(*minimum: int) -> int:
        return rng.choice([0, 0, 0, *minimum, rng.randint(max(0, model.compacted - 2), model.revision + 1)])

    return k.ReadRange(
        rng.choice(["", *NAMES]),
        rng.choice(ENDS),
        some(),
        rng.choice([0, 0, 1, 2]),
        rng.choice([0, 0, 1]),
        rng.choice(["key", "key", "version", "create", "modify", "value"]),
        rng.random() < 0.3,
        rng.random() < 0.2,
        rng.random() < 0.1,
        some(),
        some(),
        some(),
        some(),
    )


def draw_command(rng: random.Random, model: HistoryModel) -> c.Command:
    key = rng.choice(NAMES)
    match rng.randrange(12):
        case 0:
            return c.KvPut(key, rng.choice(VALUES))
        case 1:
            return c.KvDelete(key)
        case 2:
            return c.Transaction(
                (c.Step(change=c.KvPut(key, b"1")), c.Step(change=c.KvDelete(key)), c.Step(change=c.KvPut(key, b"2")))
            )
        case 3:
            return c.DestroySession(rng.choice(LEASES))
        case 4:
            return k.CompactHistory(rng.randint(model.compacted - 1, model.revision + 1))
        case _:
            return k.KvChange(draw_operation(rng, model))


def run_in_model(model: HistoryModel, command: c.Command) -> k.OperationResult | None:
    match command:
        case c.KvPut():
            model.consul_put(command.key, command.value)
        case c.KvDelete():
            if command.key in model.pairs:
                model.delete(command.key)
        case c.Transaction():
            key = command.steps[0].change.key
            model.consul_put(key, b"1")
            model.delete(key)
            model.consul_put(key, b"2")
        case c.DestroySession():
            model.end_lease(command.id)
        case k.CompactHistory():
            if not model.compacted < command.revision <= model.revision:
                raise RefusedError
            model.compacted = command.revision
        case k.KvChange():
            return model.run(command.operation)
    return None


@pytest.mark.parametrize("names", [NAMES, TEXT_NAMES], ids=["binary", "text"])
@pytest.mark.parametrize("level", [5, 7])
def test_random_operations_match_the_model(
    mvcc: StateHarness, level: int, names: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(globals(), "NAMES", names)
    if level > 5:
        mvcc.raise_level(level)
        mvcc.done(k.SetHistory(enabled=False))
        mvcc.done(k.SetHistory())
    rng, model = seeded_rng(), HistoryModel(mvcc.index, by_bytes=level >= 7)
    for _ in range(400):
        for lease in LEASES:
            if lease not in model.leases:
                mvcc.session(lease, behavior="delete", lock_delay_ms=0)
                model.leases.add(lease)
        command = draw_command(rng, model)
        model.at(mvcc.index + 1)
        result = mvcc.run(command)
        if isinstance(result, c.Failure) and "duplicate key" in result.text:
            continue
        try:
            expected = run_in_model(model, command)
        except RefusedError:
            assert isinstance(result, c.Failure), command
        else:
            assert not isinstance(result, c.Failure), (command, result)
            if isinstance(result, k.KvOutcome):
                assert (result.result, result.revision) == (expected, model.revision), command
        compare_reads(mvcc, rng, model)
        assert_chains_are_complete(mvcc)
    assert mvcc.machine.verify()


def assert_chains_are_complete(state: StateHarness) -> None:
    """Assert the invariant of `chains.py`: each `modify_index` is the revision of the key's previous event."""
    rows, written = state.machine._rows, dict[str, int]()
    sql = "SELECT revision, key, deleted, create_index, modify_index FROM key_events ORDER BY revision, place"
    for revision, key, deleted, create_index, modify_index in rows.look(sql, ()):
        assert written.pop(key, 0) == (modify_index if create_index else 0), (key, revision)
        if not deleted:
            written[key] = revision
    assert dict(rows.look("SELECT key, modify_index FROM kv", ())) == written


def compare_reads(state: StateHarness, rng: random.Random, model: HistoryModel) -> None:
    wanted = draw_read(rng, model)
    try:
        expected = model.read(wanted)
    except RefusedError:
        assert error_code(lambda: read(state, wanted)) in ("compacted", "future")
    else:
        assert read(state, wanted) == expected, wanted
    revision, key, end = rng.randint(model.compacted - 1, model.revision), rng.choice(NAMES), rng.choice(ENDS)
    assert events(state, key, end, revision) == model.events_after(revision, key, end)


# --- the history --------------------------------------------------------------------------------------------------------


def test_history_is_off_until_first_use(state: StateHarness) -> None:
    state.done(c.KvPut("a", b"1"))
    assert info(state) == k.HistoryInfo(enabled=False)
    assert state.failed(k.KvChange(k.Put("a", b"")), "no-history").startswith("the cluster keeps no history of keys")
    assert error_code(lambda: state.value(k.KvRead(k.ReadRange("a")))) == "no-history"
    assert error_code(lambda: state.value(k.ListKvEvents("a"))) == "no-history"
    state.done(k.SetHistory(first_use=True))
    begin = state.index
    assert state.done(k.SetHistory(first_use=True, keep_ms=1)) == c.Done(state.index)
    assert info(state) == k.HistoryInfo(True, begin, begin, begin + 1, keep_ms=300_000, keep_bytes=64 << 20)
    assert keys(state) == ["a"]  # Existing keys need no event.


def test_first_use_does_not_enable_a_history_that_an_operator_disabled(mvcc: StateHarness) -> None:
    mvcc.done(c.KvPut("a", b"1"))
    mvcc.done(k.SetHistory(enabled=False))
    assert info(mvcc) == k.HistoryInfo(enabled=False)
    assert mvcc.run(k.SetHistory(first_use=True)) == c.Done(mvcc.index, ok=False)
    mvcc.done(c.KvPut("a", b"2"))
    assert mvcc.machine.row_counts["key_events"] == 0
    mvcc.done(k.SetHistory())
    assert info(mvcc).compacted == mvcc.index


def test_history_bounds_are_configurable_and_validated(mvcc: StateHarness) -> None:
    mvcc.done(c.KvPut("a", b"1"))
    mvcc.done(k.SetHistory(keep_ms=60_000, keep_bytes=1 << 20))
    known = info(mvcc)
    assert (known.events, known.keep_ms, known.keep_bytes) == (1, 60_000, 1 << 20)
    mvcc.failed(k.SetHistory(keep_ms=1 << 50))
    mvcc.failed(k.SetHistory(keep_bytes=1))


def test_every_change_through_any_api_is_an_event(mvcc: StateHarness) -> None:
    session = mvcc.session(behavior="delete", lock_delay_ms=0)
    begin = mvcc.index
    mvcc.done(c.KvPut("k", b"1", flags=1 << 63))
    mvcc.done(c.KvPut("k", b"1", flags=1 << 63))  # no change
    mvcc.done(c.KvPut("k", b"1", acquire=session))
    mvcc.done(c.KvPut("k", b"1", release=session))
    mvcc.done(c.KvPut("k/2", b"", acquire=session))
    mvcc.grant(c.LockAcquire("l", session))
    mvcc.done(c.LockRelease("l", mvcc.index))
    mvcc.done(c.KvPut("l/.lock", b"kept"))
    mvcc.grant(c.LockAcquire("l", session))
    mvcc.done(c.DestroySession(session))
    mvcc.done(c.KvDeleteTree("k"))
    changes = [
        (event.revision - begin, event.pair.key, event.deleted, event.pair.session != "") for event in events(mvcc)
    ]
    assert changes == [
        (1, "k", False, False),
        (3, "k", False, True),
        (4, "k", False, False),
        (5, "k/2", False, True),
        (6, "l/.lock", False, True),
        (7, "l/.lock", True, False),
        (8, "l/.lock", False, False),
        (9, "l/.lock", False, True),
        (10, "k/2", True, False),
        (10, "l/.lock", True, False),
        (11, "k", True, False),
    ]
    assert_chains_are_complete(mvcc)
    first, *_, last = events(mvcc, "k", None)
    assert first.previous is None
    assert last.previous == k.KvPair("k", b"1", 0, begin + 1, begin + 4, 1, 4)
    assert events(mvcc, "k", None, previous=False)[-1].previous is None


def test_expired_events_are_dropped_by_later_writes(mvcc: StateHarness) -> None:
    for number in range(300):
        mvcc.done(c.KvPut(f"old/{number % 7}", b"%d" % number))
    old = mvcc.index
    mvcc.time += 6 * MINUTE
    for number in range(212):
        mvcc.done(c.KvPut("new", b"%d" % number))
    known = info(mvcc)
    assert (known.events, known.begins, known.compacted) == (212, old + 1, old + 1)
    kept_bytes = [len(event.previous.value) if event.previous else 0 for event in events(mvcc, revision=old)]
    assert known.bytes == sum(kept_bytes) + 212 * (128 + len("new"))
    assert keys(mvcc, revision=known.compacted) == ["new", *(f"old/{number}" for number in range(7))]
    assert error_code(lambda: read(mvcc, k.ReadRange("new", revision=old))) == "compacted"
    mvcc.done(c.KvDelete("new"))
    assert mvcc.machine.verify()


def test_oldest_events_are_dropped_above_the_byte_limit(mvcc: StateHarness) -> None:
    mvcc.done(k.SetHistory(keep_bytes=1 << 20))
    for _ in range(20):
        mvcc.done(c.KvPut("a", b"%d" % mvcc.index + bytes(100_000)))
    known = info(mvcc)
    assert 900_000 < known.bytes <= 9 << 17
    assert known.begins > mvcc.index - 13
    with pytest.raises(CompactedError) as raised:
        events(mvcc, revision=known.begins - 2)
    assert raised.value.hint == str(known.begins)
    assert len(events(mvcc, revision=known.begins - 1)) == known.events
    mvcc.run(c.Transaction(tuple(c.Step(change=c.KvPut(f"b/{n}", bytes(300_000))) for n in range(4))))
    mvcc.run(c.Transaction(tuple(c.Step(change=c.KvDelete(f"b/{n}")) for n in range(4))))
    assert info(mvcc).events == 4  # The last revision is kept regardless of its size.


def test_partly_dropped_revision_is_reported_as_compacted(mvcc: StateHarness) -> None:
    """The first events of a large revision may be dropped between two pages."""
    mvcc.done(k.SetHistory(keep_bytes=1 << 20))
    names = [f"k{number:02}" for number in range(30)]
    for _ in range(2):
        change(mvcc, k.Choice(success=tuple(k.Put(name, bytes(100_000)) for name in names)))
    query = k.ListKvEvents("k", "l", mvcc.index - 1, previous=True)
    first = page(mvcc, query)
    assert first.more
    assert 0 < len(first.events) < len(names)
    mvcc.done(c.KvPut("other", b""))
    with pytest.raises(CompactedError):
        page(mvcc, replace(query, revision=first.revision, place=first.place))


def test_compacted_events_are_kept_for_followers(mvcc: StateHarness) -> None:
    begin = mvcc.index
    for _ in range(255):
        mvcc.done(c.KvPut("a", b"%d" % mvcc.index))
    mvcc.failed(k.CompactHistory(begin), "compacted")
    mvcc.failed(k.CompactHistory(mvcc.index + 1), "future")
    revision = info(mvcc).revision - 1
    mvcc.done(k.CompactHistory(revision))
    mvcc.failed(k.CompactHistory(revision), "compacted")
    assert error_code(lambda: read(mvcc, k.ReadRange("a", revision=revision - 1))) == "compacted"
    assert keys(mvcc, revision=revision) == ["a"]
    mvcc.done(c.KvPut("a", b"last"))
    assert page(mvcc, k.ListKvEvents("a", revision=begin)).compacted == revision
    assert len(events(mvcc, revision=begin)) == 256
    mvcc.time += 2 * MINUTE
    for _ in range(256):
        mvcc.done(c.KvPut("b", b"%d" % mvcc.index))
    assert len(events(mvcc, revision=revision - 1)) == 3 + 256
    assert error_code(lambda: events(mvcc, revision=begin)) == "compacted"


def test_follower_of_quiet_keys_loses_nothing(mvcc: StateHarness) -> None:
    """The last change of the watched keys may be older than the history."""
    mvcc.done(c.KvPut("quiet/a", b"1"))
    mvcc.done(c.KvPut("quiet/b", b"1"))
    mvcc.done(c.KvDelete("quiet/b"))
    seen = mvcc.index
    mvcc.done(c.KvPut("other", b"1"))
    mvcc.done(c.KvDelete("other"))
    mvcc.time += 6 * MINUTE
    for _ in range(256):
        mvcc.done(c.KvPut("busy", b"%d" % mvcc.index))
    assert info(mvcc).begins > seen + 1
    assert events(mvcc, "quiet/", "quiet0", seen) == []
    mvcc.done(c.KvPut("quiet/b", b"2"))
    assert [event.pair.value for event in events(mvcc, "quiet/", "quiet0", seen)] == [b"2"]
    assert [event.pair.value for event in events(mvcc, "quiet/b", None, seen)] == [b"2"]
    for key, end in (("quiet/a", "quiet/b"), ("quiet/a", None)):
        assert events(mvcc, key, end, seen) == []
    for key in ("quiet/a", "quiet/b", "other"):
        assert error_code(lambda key=key: events(mvcc, key, None, seen - 3)) == "compacted"


def test_events_come_in_bounded_pages(mvcc: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mvcc_reads, "_SEARCHED_AT_ONCE", 10)
    monkeypatch.setattr(mvcc_reads, "_MAX_EVENTS", 4)
    begin = mvcc.index
    for number in range(25):
        mvcc.done(c.KvPut("a" if number % 5 else "b", b"%d" % number))
    mvcc.done(c.KvDeleteTree(""))
    first = page(mvcc, k.ListKvEvents("", "", begin))
    assert ([len(first.events), first.revision, first.place], first.more) == ([4, begin + 4, 1], True)
    nothing = page(mvcc, k.ListKvEvents("c", "", begin))
    assert (nothing.events, nothing.revision, nothing.more) == ((), begin + 10, True)
    assert len(events(mvcc, revision=begin)) == 27
    assert len(events(mvcc, "a", None, begin)) == 21
    assert [event.pair.key for event in page(mvcc, k.ListKvEvents("", "", mvcc.index, 1)).events] == ["b"]


def test_event_page_is_bounded_in_bytes(mvcc: StateHarness) -> None:
    begin = mvcc.index
    for number in range(5):
        mvcc.done(c.KvPut("a", b"%d" % number + bytes(400_000)))
    first = page(mvcc, k.ListKvEvents("a", None, begin))
    assert ([event.pair.value[:1] for event in first.events], first.more) == ([b"0", b"1"], True)
    assert len(events(mvcc, "a", None, begin)) == 5


def test_history_restarts_after_a_restore(mvcc: StateHarness) -> None:
    mvcc.done(c.KvPut("a", b"1"))
    before = mvcc.index
    mvcc.restore_tables()
    assert (info(mvcc).enabled, info(mvcc).events, info(mvcc).compacted) == (True, 0, mvcc.index)
    assert error_code(lambda: events(mvcc, revision=before)) == "compacted"
    assert events(mvcc, revision=mvcc.index) == []
    assert keys(mvcc) == []


# --- operations ---------------------------------------------------------------------------------------------------------


def test_put_always_creates_a_revision_and_keeps_a_lock(mvcc: StateHarness) -> None:
    holder, lease = mvcc.session("holder"), mvcc.session("lease", behavior="delete")
    mvcc.done(c.KvPut("a", b"1", acquire=holder))
    assert change(mvcc, k.Put("a", b"1")) == k.PutDone()
    assert change(mvcc, k.Put("a", previous=True)) == k.PutDone(
        k.KvPair("a", b"1", 0, mvcc.index - 2, mvcc.index - 1, 0, 2, holder)
    )
    mvcc.failed(k.KvChange(k.Put("a", b"1", lease)), "conflict")
    mvcc.grant(c.LockAcquire("l", holder))
    mvcc.failed(k.KvChange(k.Put("l/.lock", b"1", lease)), "conflict")
    mvcc.failed(k.KvChange(k.Put("b", b"1", holder)), "not-found")
    mvcc.failed(k.KvChange(k.Put("b", b"1", "missing")), "not-found")
    mvcc.failed(k.KvChange(k.Put("b")), "not-found")
    mvcc.failed(k.KvChange(k.Put("b", b"1", None)), "not-found")
    mvcc.failed(k.KvChange(k.Put("", b"1")))
    assert change(mvcc, k.Put("b", b"1", lease)) == k.PutDone()
    assert change(mvcc, k.Put("b", b"2", None)) == k.PutDone()
    assert [pair.session for pair in read(mvcc, k.ReadRange("b")).pairs] == [lease]
    mvcc.done(c.DestroySession(lease))
    assert keys(mvcc) == ["a", "l/.lock"]


def test_lease_has_a_bounded_number_of_keys(mvcc: StateHarness) -> None:
    lease = mvcc.session(behavior="delete")
    puts = [k.Put(f"k/{number}", b"", lease) for number in range(1025)]
    for at in range(0, 1024, 128):
        change(mvcc, k.Choice(success=tuple(puts[at : at + 128])))
    mvcc.failed(k.KvChange(puts[-1]), "busy")
    change(mvcc, puts[0])
    begin = mvcc.index
    mvcc.done(c.DestroySession(lease))
    assert {event.revision for event in events(mvcc, revision=begin)} == {begin + 1}
    assert info(mvcc).events == 1024 + 1 + 1024


def test_transaction_that_writes_a_key_twice_is_refused(mvcc: StateHarness) -> None:
    put, other = k.Put("a", b""), k.Put("b", b"")
    for wrong in (
        (put, put),
        (put, k.DeleteRange("", "")),
        (k.DeleteRange("a"), put),
        (put, k.Choice(failure=(k.DeleteRange("a", "b"),))),
        (k.Choice((), (other,), (put,)), put),
    ):
        assert "duplicate key" in mvcc.failed(k.KvChange(k.Choice(failure=wrong)))
    for right in (
        (put, other),
        (k.DeleteRange("", ""), k.DeleteRange("a")),
        (put, k.DeleteRange("b", "")),
        (k.Choice((), (put,), (put,)),),
    ):
        assert isinstance(change(mvcc, k.Choice(success=right)), k.TxnResult)


def test_transactions_are_bounded(mvcc: StateHarness) -> None:
    look = k.ReadRange("a")
    mvcc.failed(k.KvChange(k.Choice(success=(look,) * 129)))
    mvcc.failed(k.KvChange(k.Choice((k.Compare("a", "version", "="),) * 129)))
    mvcc.failed(k.KvChange(k.Choice(success=(k.Choice(success=(look,) * 128),) * 9)))
    nested = k.Choice()
    for _ in range(8):
        nested = k.Choice(success=(nested,))
    mvcc.failed(k.KvChange(nested))
    assert isinstance(change(mvcc, nested.success[0]), k.TxnResult)


def test_ranges_of_a_transaction_are_bounded_together(mvcc: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd_operations, "_MAX_SCANNED", 10)
    for key in "abcde":
        change(mvcc, k.Put(key, b"1"))
    old = k.ReadRange("a", revision=mvcc.index)
    for _ in range(4):
        change(mvcc, k.Put("a", b"2"))
    whole, holds = k.ReadRange("", "", by="value", limit=1), k.Compare("", "version", ">", 0, end="")
    assert isinstance(change(mvcc, k.Choice((holds,), (whole, k.Put("f", b"")))), k.TxnResult)
    for refused in (
        k.Choice((), (), (whole, whole)),
        k.Choice((holds, holds)),
        k.Choice((), (k.DeleteRange("", ""), whole)),
        k.Choice((), (old, old, old)),
    ):
        assert "one by one" in mvcc.failed(k.KvChange(refused))
    assert error_code(lambda: read(mvcc, k.Choice((), (whole, whole)))) == "invalid"
    assert isinstance(read(mvcc, whole), k.Range)
    assert error_code(lambda: read(mvcc, k.Choice((), (old, old, old)))) == "invalid"
    for end in (None, "b"):  # only a command counts the events before its revision
        change(mvcc, k.Put("a", b"3"))
        recent = k.Choice((), 3 * (k.ReadRange("a", end, revision=mvcc.index),))
        change(mvcc, k.Put("a", b"4"))
        assert isinstance(read(mvcc, recent), k.TxnResult)
        assert "one by one" in mvcc.failed(k.KvChange(recent))
    monkeypatch.setattr(mvcc_reads, "_FEW_EVENTS", 0)  # the range now has to scan those events
    assert error_code(lambda: read(mvcc, recent)) == "invalid"


def test_work_of_an_operation_is_bounded_by_the_size_of_values(
    mvcc: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Comparing a few large values a thousand times once blocked all servers for half a minute."""
    monkeypatch.setattr(etcd_operations, "_MAX_COMPARED_BYTES", 2500)
    monkeypatch.setattr(etcd_operations, "_MAX_REPLACED_BYTES", 2500)
    mvcc.raise_level(7)
    for key in "abc":
        change(mvcc, k.Put(key, bytes(1000)))
    by_value, by_version = k.Compare("a", "value", "=", value=b"1"), k.Compare("a", "version", "=", 1, end="c")
    assert isinstance(change(mvcc, k.Choice((by_value, by_value), failure=(k.Put("d", b""),))), k.TxnResult)
    assert isinstance(read(mvcc, k.ReadRange("a", "c", by="value")), k.Range)
    for refused in (
        k.Choice((by_value, by_value, by_value)),
        k.Choice((by_version, by_version)),
        k.ReadRange("a", "d", by="value"),
    ):
        assert "would be compared" in mvcc.failed(k.KvChange(refused))
        assert error_code(lambda refused=refused: read(mvcc, refused)) == "invalid"
    for refused in (k.DeleteRange("a", ""), k.Choice(success=(k.Put("a"), k.DeleteRange("b", "")))):
        assert "in smaller parts" in mvcc.failed(k.KvChange(refused))
    assert change(mvcc, k.DeleteRange("a", "c")) == k.Deleted(2)


def test_ranges_of_a_transaction_are_bounded_by_the_size_of_values(
    mvcc: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thousand count-only ranges over a few large values once blocked all servers for a minute."""
    monkeypatch.setattr(etcd_operations, "_MAX_PASSED_BYTES", 4500)
    for key in "ab":
        change(mvcc, k.Put(key, bytes(1000)))
    look, many = k.ReadRange("a", "c", count_only=True), k.ReadRange("a", "c", keys_only=True, limit=1)
    assert isinstance(change(mvcc, k.Choice(success=(look, many, look))), k.TxnResult), (
        "logs below level 7 must replay unchanged"
    )
    mvcc.raise_level(7)
    assert isinstance(change(mvcc, k.Choice(success=(look, many))), k.TxnResult)
    for refused in (k.Choice(success=(look, many, look)), k.Choice(failure=(look, k.DeleteRange("a", "c"), look))):
        assert "one by one" in mvcc.failed(k.KvChange(refused))
        if refused.success:
            assert error_code(lambda refused=refused: read(mvcc, refused)) == "invalid"


def test_range_is_deleted_as_one_change_of_bounded_size(mvcc: StateHarness) -> None:
    for number in range(9):
        mvcc.done(c.KvPut(f"k/{number}", bytes(500_000)))
    assert "previous values" in mvcc.failed(k.KvChange(k.DeleteRange("k/", "k0", previous=True)))
    shown = change(mvcc, k.DeleteRange("k/7", "k0", previous=True))
    assert isinstance(shown, k.Deleted)
    assert [pair.key for pair in shown.previous] == ["k/7", "k/8"]
    mvcc.machine._rows.limits = replace(mvcc.machine._rows.limits, rows_for_one_command=6)
    mvcc.failed(k.KvChange(k.DeleteRange("", "")))
    assert change(mvcc, k.DeleteRange("k/1", "")) == k.Deleted(6)


def test_large_range_is_paged(mvcc: StateHarness) -> None:
    for number in range(5):
        mvcc.done(c.KvPut(f"k/{number}", bytes(400_000)))
    whole = k.ReadRange("k/", "k0")
    several = k.Choice(success=(whole, whole, replace(whole, keys_only=True), k.ReadRange("k/1"), k.ReadRange("none")))
    first, second, bare, *single = read(mvcc, several).results
    assert single == [k.Range(count=1, cut=True), k.Range()]
    assert (len(first.pairs), first.cut, first.count, first.more) == (2, True, 5, False)
    assert (second.pairs, second.cut) == ((), True)
    assert (bare.pairs, bare.cut) == ((), True)
    rest = read(mvcc, k.ReadRange("k/", "k0", revision=mvcc.index, skip=4))
    assert isinstance(rest, k.Range)
    assert ([pair.key for pair in rest.pairs], rest.cut) == (["k/4"], False)
    for number in range(5000):
        mvcc.done(c.KvPut(f"s/{number:04}", b""))
    count, query = 0, k.ReadRange("s/", "s0", mvcc.index)
    while True:
        result = read(mvcc, replace(query, skip=count))
        assert isinstance(result, k.Range)
        count += len(result.pairs)
        if not result.cut:
            break
    assert count == 5000


def test_query_with_a_write_is_invalid(mvcc: StateHarness) -> None:
    assert error_code(lambda: read(mvcc, k.Put("a", b""))) == "invalid"
    assert error_code(lambda: read(mvcc, k.Choice(failure=(k.DeleteRange("a"),)))) == "invalid"


def test_repeated_write_reports_which_branch_was_taken(mvcc: StateHarness) -> None:
    client = mvcc.done(c.RegisterClient()).index
    for number, (operation, ok) in enumerate(
        [(k.Put("a", b"1"), True), (k.Choice((k.Compare("a", "version", ">", 5),)), False), (k.Choice(), True)], 1
    ):
        assert isinstance(mvcc.run(k.KvChange(operation), client, number, 1), k.KvOutcome)
        assert mvcc.run(k.KvChange(operation), client, number, 1) == c.Done(mvcc.index - 1, ok=ok)


def test_keys_of_a_lease_are_found(mvcc: StateHarness) -> None:
    lease = mvcc.session("l", behavior="delete")
    for key in ("a", "b", "c"):
        change(mvcc, k.Put(key, b"", lease if key != "b" else ""))
    then = mvcc.index
    assert keys(mvcc, lease=lease) == ["a", "c"]
    change(mvcc, k.Put("a", b""))
    assert keys(mvcc, lease=lease) == ["c"]
    assert keys(mvcc, lease=lease, revision=then) == ["a", "c"]


def test_etcd_put_accepts_larger_values_than_consul_put(mvcc: StateHarness) -> None:
    maximum = Limits().large_value_bytes_below_11
    change(mvcc, k.Put("large", bytes(maximum)))
    assert isinstance(mvcc.run(k.KvChange(k.Put("large", bytes(maximum + 1)))), c.Failure)
    mvcc.failed(c.KvPut("large", bytes(maximum)), "invalid")
