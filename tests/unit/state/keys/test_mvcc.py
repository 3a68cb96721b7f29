"""The history of keys, and operations with etcd's semantics."""

import random
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from coordd.errors import CompactedError, RequestError
from coordd.messages.command import (
    Command,
    DestroySession,
    Done,
    Failure,
    KvDelete,
    KvDeleteTree,
    KvPut,
    LockAcquire,
    LockRelease,
    RegisterClient,
    Step,
    Transaction,
)
from coordd.messages.key_bytes import text_of
from coordd.messages.keyspace import (
    Choice,
    CompactHistory,
    Compare,
    Deleted,
    DeleteRange,
    GetHistory,
    HistoryInfo,
    KvChange,
    KvEvent,
    KvEvents,
    KvOutcome,
    KvPair,
    KvRead,
    ListKvEvents,
    Operation,
    OperationResult,
    Put,
    PutDone,
    Range,
    ReadRange,
    SetHistory,
    TxnResult,
)
from coordd.state.keys import etcd_operations, mvcc_reads
from coordd.state.limits import Limits
from tests.unit.state.harness import SECOND, StateHarness
from tests.unit.state.keys.history_model import HistoryModel, RefusedError
from tests.unit.state.random_logs import seeded

MINUTE = 60 * SECOND


@pytest.fixture
def mvcc(state: StateHarness) -> StateHarness:
    """Return a state at feature level 5 with the key history enabled."""
    state.raise_level(5)
    state.done(SetHistory())
    return state


def change(state: StateHarness, operation: Operation) -> OperationResult:
    outcome = state.run(KvChange(operation))
    assert isinstance(outcome, KvOutcome), outcome
    assert outcome.index == state.index
    return outcome.result


def read(state: StateHarness, operation: Operation) -> OperationResult:
    return state.get(KvOutcome, KvRead(operation)).result


def keys(state: StateHarness, key: str = "", end: str | None = "", **fields: object) -> list[str]:
    result = read(state, replace(ReadRange(key, end), **fields))
    assert isinstance(result, Range)
    return [pair.key for pair in result.pairs]


def page(state: StateHarness, query: ListKvEvents) -> KvEvents:
    return state.get(KvEvents, query)


def events(
    state: StateHarness, key: str = "", end: str | None = "", revision: int = 0, previous: bool = True
) -> list[KvEvent]:
    """Return the events of all pages."""
    collected = list[KvEvent]()
    query = ListKvEvents(key, end, revision, previous=previous)
    while True:
        result = page(state, query)
        collected += result.events
        if not result.more:
            return collected
        query = replace(query, revision=result.revision, place=result.place)


def info(state: StateHarness) -> HistoryInfo:
    return state.get(HistoryInfo, GetHistory())


def error_code(action: Callable[[], object]) -> str:
    with pytest.raises(RequestError) as raised:
        action()
    return raised.value.code


# --- against the model --------------------------------------------------------------------------------------------------

BYTES = [text_of(key) for key in (b"a/\x80", b"\0\xc3", b"\xf8")]
NAMES = ["a", "a/1", "a/2", "b", "ü", *BYTES]
VALUES = [b"", b"1", b"2"]
LEASES = ["l1", "l2"]
ENDS = [None, None, "", "a0", "b", "a", *BYTES]


def draw_operation(rng: random.Random, model: HistoryModel, depth: int = 0) -> Operation:
    key, end = rng.choice(NAMES), rng.choice(ENDS)
    match rng.randrange(8 if depth < 3 else 6):
        case 0 | 1 | 2:
            value = rng.choice([None, *VALUES])
            return Put(key, value, rng.choice([None, "", "", *LEASES]), rng.random() < 0.5)
        case 3:
            return DeleteRange(key, end, rng.random() < 0.5)
        case 4 | 5:
            return draw_read(rng, model)
        case _:
            lists = [tuple(draw_operation(rng, model, depth + 1) for _ in range(rng.randrange(3))) for _ in range(2)]
            return Choice(tuple(draw_comparison(rng, model) for _ in range(rng.randrange(3))), *lists)


def draw_comparison(rng: random.Random, model: HistoryModel) -> Compare:
    number = rng.choice([0, 1, 2, model.revision, model.revision - 1])
    return Compare(
        rng.choice(NAMES),
        rng.choice(["version", "create", "modify", "value", "lease"]),
        rng.choice(["=", "!=", ">", "<"]),
        number,
        rng.choice(VALUES),
        rng.choice(["", *LEASES]),
        rng.choice(ENDS),
    )


def draw_read(rng: random.Random, model: HistoryModel) -> ReadRange:
    def some(*minimum: int) -> int:
        return rng.choice([0, 0, 0, *minimum, rng.randint(max(0, model.compacted - 2), model.revision + 1)])

    return ReadRange(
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


def draw_command(rng: random.Random, model: HistoryModel) -> Command:
    key = rng.choice(NAMES)
    match rng.randrange(12):
        case 0:
            return KvPut(key, rng.choice(VALUES))
        case 1:
            return KvDelete(key)
        case 2:
            return Transaction(
                (Step(change=KvPut(key, b"1")), Step(change=KvDelete(key)), Step(change=KvPut(key, b"2")))
            )
        case 3:
            return DestroySession(rng.choice(LEASES))
        case 4:
            return CompactHistory(rng.randint(model.compacted - 1, model.revision + 1))
        case _:
            return KvChange(draw_operation(rng, model))


def run_in_model(model: HistoryModel, command: Command) -> OperationResult | None:
    match command:
        case KvPut():
            model.consul_put(command.key, command.value)
        case KvDelete():
            if command.key in model.pairs:
                model.delete(command.key)
        case Transaction():
            key = command.steps[0].change.key  # type: ignore[union-attr]  # as drawn above
            model.consul_put(key, b"1")
            model.delete(key)
            model.consul_put(key, b"2")
        case DestroySession():
            model.end_lease(command.id)
        case CompactHistory():
            if not model.compacted < command.revision <= model.revision:
                raise RefusedError
            model.compacted = command.revision
        case KvChange():
            return model.run(command.operation)
    return None


@pytest.mark.parametrize("level", [5, 7])
def test_random_operations_match_the_model(mvcc: StateHarness, level: int) -> None:
    if level > 5:
        mvcc.raise_level(level)
        mvcc.done(SetHistory(enabled=False))
        mvcc.done(SetHistory())
    rng, model = seeded(), HistoryModel(mvcc.index, by_bytes=level >= 7)
    for _ in range(400):
        for lease in LEASES:
            if lease not in model.leases:
                mvcc.session(lease, behavior="delete", lock_delay_ms=0)
                model.leases.add(lease)
        command = draw_command(rng, model)
        model.at(mvcc.index + 1)
        result = mvcc.run(command)
        if isinstance(result, Failure) and "duplicate key" in result.text:
            continue
        try:
            expected = run_in_model(model, command)
        except RefusedError:
            assert isinstance(result, Failure), command
        else:
            assert not isinstance(result, Failure), (command, result)
            if isinstance(result, KvOutcome):
                assert (result.result, result.revision) == (expected, model.revision), command
        compare_reads(mvcc, rng, model)
    assert mvcc.machine.verify()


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
    state.done(KvPut("a", b"1"))
    assert info(state) == HistoryInfo(enabled=False)
    assert state.failed(KvChange(Put("a", b"")), "no-history").startswith("the cluster keeps no history of keys")
    assert error_code(lambda: state.value(KvRead(ReadRange("a")))) == "no-history"
    assert error_code(lambda: state.value(ListKvEvents("a"))) == "no-history"
    state.done(SetHistory(first_use=True))
    begin = state.index
    assert state.done(SetHistory(first_use=True, keep_ms=1)) == Done(state.index)
    assert info(state) == HistoryInfo(True, begin, begin, begin + 1, keep_ms=300_000, keep_bytes=64 << 20)
    assert keys(state) == ["a"]  # Existing keys need no event.


def test_first_use_does_not_enable_a_history_that_an_operator_disabled(mvcc: StateHarness) -> None:
    mvcc.done(KvPut("a", b"1"))
    mvcc.done(SetHistory(enabled=False))
    assert info(mvcc) == HistoryInfo(enabled=False)
    assert mvcc.run(SetHistory(first_use=True)) == Done(mvcc.index, ok=False)
    mvcc.done(KvPut("a", b"2"))
    assert mvcc.machine.row_counts["key_events"] == 0
    mvcc.done(SetHistory())
    assert info(mvcc).compacted == mvcc.index


def test_history_bounds_are_configurable_and_validated(mvcc: StateHarness) -> None:
    mvcc.done(KvPut("a", b"1"))
    mvcc.done(SetHistory(keep_ms=60_000, keep_bytes=1 << 20))
    known = info(mvcc)
    assert (known.events, known.keep_ms, known.keep_bytes) == (1, 60_000, 1 << 20)
    mvcc.failed(SetHistory(keep_ms=1 << 50))
    mvcc.failed(SetHistory(keep_bytes=1))


def test_every_change_through_any_api_is_an_event(mvcc: StateHarness) -> None:
    session = mvcc.session(behavior="delete", lock_delay_ms=0)
    begin = mvcc.index
    mvcc.done(KvPut("k", b"1", flags=1 << 63))
    mvcc.done(KvPut("k", b"1", flags=1 << 63))  # no change
    mvcc.done(KvPut("k", b"1", acquire=session))
    mvcc.done(KvPut("k", b"1", release=session))
    mvcc.done(KvPut("k/2", b"", acquire=session))
    mvcc.grant(LockAcquire("l", session))
    mvcc.done(LockRelease("l", mvcc.index))
    mvcc.done(KvPut("l/.lock", b"kept"))
    mvcc.grant(LockAcquire("l", session))
    mvcc.done(DestroySession(session))
    mvcc.done(KvDeleteTree("k"))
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
    first, *_, last = events(mvcc, "k", None)
    assert first.previous is None
    assert last.previous == KvPair("k", b"1", 0, begin + 1, begin + 4, 1, 4)
    assert events(mvcc, "k", None, previous=False)[-1].previous is None


def test_expired_events_are_dropped_by_later_writes(mvcc: StateHarness) -> None:
    for number in range(300):
        mvcc.done(KvPut(f"old/{number % 7}", b"%d" % number))
    old = mvcc.index
    mvcc.time += 6 * MINUTE
    for number in range(212):
        mvcc.done(KvPut("new", b"%d" % number))
    known = info(mvcc)
    assert (known.events, known.begins, known.compacted) == (212, old + 1, old + 1)
    kept_bytes = [len(event.previous.value) if event.previous else 0 for event in events(mvcc, revision=old)]
    assert known.bytes == sum(kept_bytes) + 212 * (128 + len("new"))
    assert keys(mvcc, revision=known.compacted) == ["new", *(f"old/{number}" for number in range(7))]
    assert error_code(lambda: read(mvcc, ReadRange("new", revision=old))) == "compacted"
    mvcc.done(KvDelete("new"))
    assert mvcc.machine.verify()


def test_oldest_events_are_dropped_above_the_byte_limit(mvcc: StateHarness) -> None:
    mvcc.done(SetHistory(keep_bytes=1 << 20))
    for _ in range(20):
        mvcc.done(KvPut("a", b"%d" % mvcc.index + bytes(100_000)))
    known = info(mvcc)
    assert 900_000 < known.bytes <= 9 << 17
    assert known.begins > mvcc.index - 13
    with pytest.raises(CompactedError) as raised:
        events(mvcc, revision=known.begins - 2)
    assert raised.value.hint == str(known.begins)
    assert len(events(mvcc, revision=known.begins - 1)) == known.events
    mvcc.run(Transaction(tuple(Step(change=KvPut(f"b/{n}", bytes(300_000))) for n in range(4))))
    mvcc.run(Transaction(tuple(Step(change=KvDelete(f"b/{n}")) for n in range(4))))
    assert info(mvcc).events == 4  # The last revision is kept regardless of its size.


def test_partly_dropped_revision_is_reported_as_compacted(mvcc: StateHarness) -> None:
    """The first events of a large revision may be dropped between two pages."""
    mvcc.done(SetHistory(keep_bytes=1 << 20))
    names = [f"k{number:02}" for number in range(30)]
    for _ in range(2):
        change(mvcc, Choice(success=tuple(Put(name, bytes(100_000)) for name in names)))
    query = ListKvEvents("k", "l", mvcc.index - 1, previous=True)
    first = page(mvcc, query)
    assert first.more
    assert 0 < len(first.events) < len(names)
    mvcc.done(KvPut("other", b""))
    with pytest.raises(CompactedError):
        page(mvcc, replace(query, revision=first.revision, place=first.place))


def test_compacted_events_are_kept_for_followers(mvcc: StateHarness) -> None:
    begin = mvcc.index
    for _ in range(255):
        mvcc.done(KvPut("a", b"%d" % mvcc.index))
    mvcc.failed(CompactHistory(begin), "compacted")
    mvcc.failed(CompactHistory(mvcc.index + 1), "future")
    revision = info(mvcc).revision - 1
    mvcc.done(CompactHistory(revision))
    mvcc.failed(CompactHistory(revision), "compacted")
    assert error_code(lambda: read(mvcc, ReadRange("a", revision=revision - 1))) == "compacted"
    assert keys(mvcc, revision=revision) == ["a"]
    mvcc.done(KvPut("a", b"last"))
    assert page(mvcc, ListKvEvents("a", revision=begin)).compacted == revision
    assert len(events(mvcc, revision=begin)) == 256
    mvcc.time += 2 * MINUTE
    for _ in range(256):
        mvcc.done(KvPut("b", b"%d" % mvcc.index))
    assert len(events(mvcc, revision=revision - 1)) == 3 + 256
    assert error_code(lambda: events(mvcc, revision=begin)) == "compacted"


def test_follower_of_quiet_keys_loses_nothing(mvcc: StateHarness) -> None:
    """The last change of the watched keys may be older than the history."""
    mvcc.done(KvPut("quiet/a", b"1"))
    mvcc.done(KvPut("quiet/b", b"1"))
    mvcc.done(KvDelete("quiet/b"))
    seen = mvcc.index
    mvcc.done(KvPut("other", b"1"))
    mvcc.done(KvDelete("other"))
    mvcc.time += 6 * MINUTE
    for _ in range(256):
        mvcc.done(KvPut("busy", b"%d" % mvcc.index))
    assert info(mvcc).begins > seen + 1
    assert events(mvcc, "quiet/", "quiet0", seen) == []
    mvcc.done(KvPut("quiet/b", b"2"))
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
        mvcc.done(KvPut("a" if number % 5 else "b", b"%d" % number))
    mvcc.done(KvDeleteTree(""))
    first = page(mvcc, ListKvEvents("", "", begin))
    assert ([len(first.events), first.revision, first.place], first.more) == ([4, begin + 4, 1], True)
    nothing = page(mvcc, ListKvEvents("c", "", begin))
    assert (nothing.events, nothing.revision, nothing.more) == ((), begin + 10, True)
    assert len(events(mvcc, revision=begin)) == 27
    assert len(events(mvcc, "a", None, begin)) == 21
    assert [event.pair.key for event in page(mvcc, ListKvEvents("", "", mvcc.index, 1)).events] == ["b"]


def test_event_page_is_bounded_in_bytes(mvcc: StateHarness) -> None:
    begin = mvcc.index
    for number in range(5):
        mvcc.done(KvPut("a", b"%d" % number + bytes(400_000)))
    first = page(mvcc, ListKvEvents("a", None, begin))
    assert ([event.pair.value[:1] for event in first.events], first.more) == ([b"0", b"1"], True)
    assert len(events(mvcc, "a", None, begin)) == 5


def test_history_restarts_after_a_restore(mvcc: StateHarness) -> None:
    mvcc.done(KvPut("a", b"1"))
    before = mvcc.index
    mvcc.restore_tables()
    assert (info(mvcc).enabled, info(mvcc).events, info(mvcc).compacted) == (True, 0, mvcc.index)
    assert error_code(lambda: events(mvcc, revision=before)) == "compacted"
    assert events(mvcc, revision=mvcc.index) == []
    assert keys(mvcc) == []


# --- operations ---------------------------------------------------------------------------------------------------------


def test_put_always_creates_a_revision_and_keeps_a_lock(mvcc: StateHarness) -> None:
    holder, lease = mvcc.session("holder"), mvcc.session("lease", behavior="delete")
    mvcc.done(KvPut("a", b"1", acquire=holder))
    assert change(mvcc, Put("a", b"1")) == PutDone()
    assert change(mvcc, Put("a", previous=True)) == PutDone(
        KvPair("a", b"1", 0, mvcc.index - 2, mvcc.index - 1, 0, 2, holder)
    )
    mvcc.failed(KvChange(Put("a", b"1", lease)), "conflict")
    mvcc.grant(LockAcquire("l", holder))
    mvcc.failed(KvChange(Put("l/.lock", b"1", lease)), "conflict")
    mvcc.failed(KvChange(Put("b", b"1", holder)), "not-found")
    mvcc.failed(KvChange(Put("b", b"1", "missing")), "not-found")
    mvcc.failed(KvChange(Put("b")), "not-found")
    mvcc.failed(KvChange(Put("b", b"1", None)), "not-found")
    mvcc.failed(KvChange(Put("", b"1")))
    assert change(mvcc, Put("b", b"1", lease)) == PutDone()
    assert change(mvcc, Put("b", b"2", None)) == PutDone()
    assert [pair.session for pair in read(mvcc, ReadRange("b")).pairs] == [lease]  # type: ignore[union-attr]  # a `Range`
    mvcc.done(DestroySession(lease))
    assert keys(mvcc) == ["a", "l/.lock"]


def test_lease_has_a_bounded_number_of_keys(mvcc: StateHarness) -> None:
    lease = mvcc.session(behavior="delete")
    puts = [Put(f"k/{number}", b"", lease) for number in range(1025)]
    for at in range(0, 1024, 128):
        change(mvcc, Choice(success=tuple(puts[at : at + 128])))
    mvcc.failed(KvChange(puts[-1]), "busy")
    change(mvcc, puts[0])
    begin = mvcc.index
    mvcc.done(DestroySession(lease))
    assert {event.revision for event in events(mvcc, revision=begin)} == {begin + 1}
    assert info(mvcc).events == 1024 + 1 + 1024


def test_transaction_that_writes_a_key_twice_is_refused(mvcc: StateHarness) -> None:
    put, other = Put("a", b""), Put("b", b"")
    for wrong in (
        (put, put),
        (put, DeleteRange("", "")),
        (DeleteRange("a"), put),
        (put, Choice(failure=(DeleteRange("a", "b"),))),
        (Choice((), (other,), (put,)), put),
    ):
        assert "duplicate key" in mvcc.failed(KvChange(Choice(failure=wrong)))
    for right in (
        (put, other),
        (DeleteRange("", ""), DeleteRange("a")),
        (put, DeleteRange("b", "")),
        (Choice((), (put,), (put,)),),
    ):
        assert isinstance(change(mvcc, Choice(success=right)), TxnResult)


def test_transactions_are_bounded(mvcc: StateHarness) -> None:
    look = ReadRange("a")
    mvcc.failed(KvChange(Choice(success=(look,) * 129)))
    mvcc.failed(KvChange(Choice((Compare("a", "version", "="),) * 129)))
    mvcc.failed(KvChange(Choice(success=(Choice(success=(look,) * 128),) * 9)))
    nested = Choice()
    for _ in range(8):
        nested = Choice(success=(nested,))
    mvcc.failed(KvChange(nested))
    assert isinstance(change(mvcc, nested.success[0]), TxnResult)


def test_ranges_of_a_transaction_are_bounded_together(mvcc: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd_operations, "_MAX_SCANNED", 10)
    for key in "abcde":
        change(mvcc, Put(key, b"1"))
    old = ReadRange("a", revision=mvcc.index)
    for _ in range(4):
        change(mvcc, Put("a", b"2"))
    whole, holds = ReadRange("", "", by="value", limit=1), Compare("", "version", ">", 0, end="")
    assert isinstance(change(mvcc, Choice((holds,), (whole, Put("f", b"")))), TxnResult)
    for refused in (
        Choice((), (), (whole, whole)),
        Choice((holds, holds)),
        Choice((), (DeleteRange("", ""), whole)),
        Choice((), (old, old, old)),
    ):
        assert "one by one" in mvcc.failed(KvChange(refused))
    assert error_code(lambda: read(mvcc, Choice((), (whole, whole)))) == "invalid"
    assert isinstance(read(mvcc, whole), Range)


def test_work_of_an_operation_is_bounded_by_the_size_of_values(
    mvcc: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Comparing a few large values a thousand times once blocked all servers for half a minute."""
    monkeypatch.setattr(etcd_operations, "_MAX_COMPARED_BYTES", 2500)
    monkeypatch.setattr(etcd_operations, "_MAX_REPLACED_BYTES", 2500)
    mvcc.raise_level(7)
    for key in "abc":
        change(mvcc, Put(key, bytes(1000)))
    by_value, by_version = Compare("a", "value", "=", value=b"1"), Compare("a", "version", "=", 1, end="c")
    assert isinstance(change(mvcc, Choice((by_value, by_value), failure=(Put("d", b""),))), TxnResult)
    assert isinstance(read(mvcc, ReadRange("a", "c", by="value")), Range)
    for refused in (
        Choice((by_value, by_value, by_value)),
        Choice((by_version, by_version)),
        ReadRange("a", "d", by="value"),
    ):
        assert "would be compared" in mvcc.failed(KvChange(refused))
        assert error_code(lambda refused=refused: read(mvcc, refused)) == "invalid"  # type: ignore[misc]
    for refused in (DeleteRange("a", ""), Choice(success=(Put("a"), DeleteRange("b", "")))):
        assert "in smaller parts" in mvcc.failed(KvChange(refused))
    assert change(mvcc, DeleteRange("a", "c")) == Deleted(2)


def test_ranges_of_a_transaction_are_bounded_by_the_size_of_values(
    mvcc: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thousand count-only ranges over a few large values once blocked all servers for a minute."""
    monkeypatch.setattr(etcd_operations, "_MAX_PASSED_BYTES", 4500)
    for key in "ab":
        change(mvcc, Put(key, bytes(1000)))
    look, many = ReadRange("a", "c", count_only=True), ReadRange("a", "c", keys_only=True, limit=1)
    assert isinstance(change(mvcc, Choice(success=(look, many, look))), TxnResult), (
        "logs below level 7 must replay unchanged"
    )
    mvcc.raise_level(7)
    assert isinstance(change(mvcc, Choice(success=(look, many))), TxnResult)
    for refused in (Choice(success=(look, many, look)), Choice(failure=(look, DeleteRange("a", "c"), look))):
        assert "one by one" in mvcc.failed(KvChange(refused))
        if refused.success:
            assert error_code(lambda refused=refused: read(mvcc, refused)) == "invalid"  # type: ignore[misc]


def test_range_is_deleted_as_one_change_of_bounded_size(mvcc: StateHarness) -> None:
    for number in range(9):
        mvcc.done(KvPut(f"k/{number}", bytes(500_000)))
    assert "previous values" in mvcc.failed(KvChange(DeleteRange("k/", "k0", previous=True)))
    shown = change(mvcc, DeleteRange("k/7", "k0", previous=True))
    assert isinstance(shown, Deleted)
    assert [pair.key for pair in shown.previous] == ["k/7", "k/8"]
    mvcc.machine._rows.limits = replace(mvcc.machine._rows.limits, rows_for_one_command=6)
    mvcc.failed(KvChange(DeleteRange("", "")))
    assert change(mvcc, DeleteRange("k/1", "")) == Deleted(6)


def test_large_range_is_paged(mvcc: StateHarness) -> None:
    for number in range(5):
        mvcc.done(KvPut(f"k/{number}", bytes(400_000)))
    whole = ReadRange("k/", "k0")
    several = Choice(success=(whole, whole, replace(whole, keys_only=True), ReadRange("k/1"), ReadRange("none")))
    first, second, bare, *single = read(mvcc, several).results  # type: ignore[union-attr]  # a `TxnResult`
    assert single == [Range(count=1, cut=True), Range()]
    assert (len(first.pairs), first.cut, first.count, first.more) == (2, True, 5, False)
    assert (second.pairs, second.cut) == ((), True)
    assert (bare.pairs, bare.cut) == ((), True)
    rest = read(mvcc, ReadRange("k/", "k0", revision=mvcc.index, skip=4))
    assert isinstance(rest, Range)
    assert ([pair.key for pair in rest.pairs], rest.cut) == (["k/4"], False)
    for number in range(5000):
        mvcc.done(KvPut(f"s/{number:04}", b""))
    count, query = 0, ReadRange("s/", "s0", mvcc.index)
    while True:
        result = read(mvcc, replace(query, skip=count))
        assert isinstance(result, Range)
        count += len(result.pairs)
        if not result.cut:
            break
    assert count == 5000


def test_query_with_a_write_is_invalid(mvcc: StateHarness) -> None:
    assert error_code(lambda: read(mvcc, Put("a", b""))) == "invalid"
    assert error_code(lambda: read(mvcc, Choice(failure=(DeleteRange("a"),)))) == "invalid"


def test_repeated_write_reports_which_branch_was_taken(mvcc: StateHarness) -> None:
    client = mvcc.done(RegisterClient()).index
    for number, (operation, ok) in enumerate(
        [(Put("a", b"1"), True), (Choice((Compare("a", "version", ">", 5),)), False), (Choice(), True)], 1
    ):
        assert isinstance(mvcc.run(KvChange(operation), client, number, 1), KvOutcome)
        assert mvcc.run(KvChange(operation), client, number, 1) == Done(mvcc.index - 1, ok=ok)


def test_keys_of_a_lease_are_found(mvcc: StateHarness) -> None:
    lease = mvcc.session("l", behavior="delete")
    for key in ("a", "b", "c"):
        change(mvcc, Put(key, b"", lease if key != "b" else ""))
    then = mvcc.index
    assert keys(mvcc, lease=lease) == ["a", "c"]
    change(mvcc, Put("a", b""))
    assert keys(mvcc, lease=lease) == ["c"]
    assert keys(mvcc, lease=lease, revision=then) == ["a", "c"]


def test_etcd_put_accepts_larger_values_than_consul_put(mvcc: StateHarness) -> None:
    maximum = Limits().large_value_bytes_below_11
    change(mvcc, Put("large", bytes(maximum)))
    assert isinstance(mvcc.run(KvChange(Put("large", bytes(maximum + 1)))), Failure)
    mvcc.failed(KvPut("large", bytes(maximum)), "invalid")
