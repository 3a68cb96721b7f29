"""The history of keys, and operations with etcd's semantics."""

import random
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from coordd.errors import CompactedError, RequestError
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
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
    RaiseFeatureLevel,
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
from tests.unit.state.keys.history_model import HistoryModel, Wrong
from tests.unit.state.random_logs import seeded

MINUTE = 60 * SECOND


@pytest.fixture
def kept(state: StateHarness) -> StateHarness:
    """With a history."""
    state.done(RaiseFeatureLevel(state.term, 5))
    state.done(SetHistory())
    return state


def change(state: StateHarness, operation: Operation) -> OperationResult:
    outcome = state.run(KvChange(operation))
    assert isinstance(outcome, KvOutcome), outcome
    assert outcome.index == state.index
    return outcome.result


def read(state: StateHarness, operation: Operation) -> OperationResult:
    return state.get(KvOutcome, KvRead(operation)).result


def keys(state: StateHarness, key: str = "", end: str | None = "", **given: object) -> list[str]:
    found = read(state, replace(ReadRange(key, end), **given))
    assert isinstance(found, Range)
    return [pair.key for pair in found.pairs]


def page(state: StateHarness, query: ListKvEvents) -> KvEvents:
    return state.get(KvEvents, query)


def events(
    state: StateHarness, key: str = "", end: str | None = "", revision: int = 0, previous: bool = True
) -> list[KvEvent]:
    """All pages."""
    found = list[KvEvent]()
    query = ListKvEvents(key, end, revision, previous=previous)
    while True:
        one = page(state, query)
        found += one.events
        if not one.more:
            return found
        query = replace(query, revision=one.revision, place=one.place)


def info(state: StateHarness) -> HistoryInfo:
    return state.get(HistoryInfo, GetHistory())


def code(ask: Callable[[], object]) -> str:
    with pytest.raises(RequestError) as raised:
        ask()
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
            model.put_of_consul(command.key, command.value)
        case KvDelete():
            if command.key in model.pairs:
                model.delete(command.key)
        case Transaction():
            key = command.steps[0].change.key  # type: ignore[union-attr]  # as drawn above
            model.put_of_consul(key, b"1")
            model.delete(key)
            model.put_of_consul(key, b"2")
        case DestroySession():
            model.end_lease(command.id)
        case CompactHistory():
            if not model.compacted < command.revision <= model.revision:
                raise Wrong
            model.compacted = command.revision
        case KvChange():
            return model.run(command.operation)
    return None


@pytest.mark.parametrize("level", [5, 7])
def test_a_plain_model_agrees(kept: StateHarness, level: int) -> None:
    """Random changes of all kinds, reads at revisions, comparisons, compactions, and events from any point."""
    if level > 5:
        kept.done(RaiseFeatureLevel(kept.term, level))
        kept.done(SetHistory(enabled=False))
        kept.done(SetHistory())
    rng, model = seeded(), HistoryModel(kept.index, by_bytes=level >= 7)
    for _ in range(400):
        for lease in LEASES:
            if lease not in model.leases:
                kept.session(lease, behavior="delete", lock_delay_ms=0)
                model.leases.add(lease)
        command = draw_command(rng, model)
        model.at(kept.index + 1)
        result = kept.run(command)
        if isinstance(result, Failure) and "duplicate key" in result.text:
            continue
        try:
            expected = run_in_model(model, command)
        except Wrong:
            assert isinstance(result, Failure), command
        else:
            assert not isinstance(result, Failure), (command, result)
            if isinstance(result, KvOutcome):
                assert (result.result, result.revision) == (expected, model.revision), command
        compare_reads(kept, rng, model)
    assert kept.machine.verify()


def compare_reads(state: StateHarness, rng: random.Random, model: HistoryModel) -> None:
    wanted = draw_read(rng, model)
    try:
        expected = model.read(wanted)
    except Wrong:
        assert code(lambda: read(state, wanted)) in ("compacted", "future")
    else:
        assert read(state, wanted) == expected, wanted
    revision, key, end = rng.randint(model.compacted - 1, model.revision), rng.choice(NAMES), rng.choice(ENDS)
    assert events(state, key, end, revision) == model.behind(revision, key, end)


# --- the history --------------------------------------------------------------------------------------------------------


def test_history_is_off_until_first_use(state: StateHarness) -> None:
    state.done(KvPut("a", b"1"))
    assert info(state) == HistoryInfo(enabled=False)
    assert state.failed(KvChange(Put("a", b"")), "no-history").startswith("the cluster keeps no history of keys")
    assert code(lambda: state.value(KvRead(ReadRange("a")))) == "no-history"
    assert code(lambda: state.value(ListKvEvents("a"))) == "no-history"
    state.done(SetHistory(first_use=True))
    begin = state.index
    assert state.done(SetHistory(first_use=True, keep_ms=1)) == Done(state.index)
    assert info(state) == HistoryInfo(True, begin, begin, begin + 1, keep_ms=300_000, keep_bytes=64 << 20)
    assert keys(state) == ["a"]  # what was there before needs no event


def test_an_operator_who_has_switched_it_off_is_not_overruled(kept: StateHarness) -> None:
    kept.done(KvPut("a", b"1"))
    kept.done(SetHistory(enabled=False))
    assert info(kept) == HistoryInfo(enabled=False)
    assert kept.run(SetHistory(first_use=True)) == Done(kept.index, ok=False)
    kept.done(KvPut("a", b"2"))
    assert kept.machine.row_counts["key_events"] == 0
    kept.done(SetHistory())
    assert info(kept).compacted == kept.index


def test_its_bounds_can_be_changed_and_are_checked(kept: StateHarness) -> None:
    kept.done(KvPut("a", b"1"))
    kept.done(SetHistory(keep_ms=60_000, keep_bytes=1 << 20))
    known = info(kept)
    assert (known.events, known.keep_ms, known.keep_bytes) == (1, 60_000, 1 << 20)
    kept.failed(SetHistory(keep_ms=1 << 50))
    kept.failed(SetHistory(keep_bytes=1))


def test_every_change_is_an_event_whatever_api_makes_it(kept: StateHarness) -> None:
    session = kept.session(behavior="delete", lock_delay_ms=0)
    begin = kept.index
    kept.done(KvPut("k", b"1", flags=1 << 63))
    kept.done(KvPut("k", b"1", flags=1 << 63))  # no change
    kept.done(KvPut("k", b"1", acquire=session))
    kept.done(KvPut("k", b"1", release=session))
    kept.done(KvPut("k/2", b"", acquire=session))
    kept.grant(LockAcquire("l", session))
    kept.done(LockRelease("l", kept.index))
    kept.done(KvPut("l/.lock", b"kept"))
    kept.grant(LockAcquire("l", session))
    kept.done(DestroySession(session))
    kept.done(KvDeleteTree("k"))
    found = [(one.revision - begin, one.pair.key, one.deleted, one.pair.session != "") for one in events(kept)]
    assert found == [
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
    first, *_, last = events(kept, "k", None)
    assert first.previous is None
    assert last.previous == KvPair("k", b"1", 0, begin + 1, begin + 4, 1, 4)
    assert events(kept, "k", None, previous=False)[-1].previous is None


def test_old_events_go_with_later_changes(kept: StateHarness) -> None:
    for number in range(300):
        kept.done(KvPut(f"old/{number % 7}", b"%d" % number))
    old = kept.index
    kept.time += 6 * MINUTE
    for number in range(212):
        kept.done(KvPut("new", b"%d" % number))
    known = info(kept)
    assert (known.events, known.begins, known.compacted) == (212, old + 1, old + 1)
    kept_bytes = [len(one.previous.value) if one.previous else 0 for one in events(kept, revision=old)]
    assert known.bytes == sum(kept_bytes) + 212 * (128 + len("new"))
    assert keys(kept, revision=known.compacted) == ["new", *(f"old/{number}" for number in range(7))]
    assert code(lambda: read(kept, ReadRange("new", revision=old))) == "compacted"
    kept.done(KvDelete("new"))
    assert kept.machine.verify()


def test_the_oldest_events_go_when_there_are_too_many_bytes(kept: StateHarness) -> None:
    kept.done(SetHistory(keep_bytes=1 << 20))
    for _ in range(20):
        kept.done(KvPut("a", b"%d" % kept.index + bytes(100_000)))
    known = info(kept)
    assert 900_000 < known.bytes <= 9 << 17
    assert known.begins > kept.index - 13
    with pytest.raises(CompactedError) as raised:
        events(kept, revision=known.begins - 2)
    assert raised.value.hint == str(known.begins)
    assert len(events(kept, revision=known.begins - 1)) == known.events
    kept.run(Transaction(tuple(Step(change=KvPut(f"b/{n}", bytes(300_000))) for n in range(4))))
    kept.run(Transaction(tuple(Step(change=KvDelete(f"b/{n}")) for n in range(4))))
    assert info(kept).events == 4  # those of the last revision stay, however large they are


def test_a_change_that_is_larger_than_the_history_is_shown_whole_or_not(kept: StateHarness) -> None:
    """Its first events may go while somebody reads the others."""
    kept.done(SetHistory(keep_bytes=1 << 20))
    names = [f"k{number:02}" for number in range(30)]
    for _ in range(2):
        change(kept, Choice(success=tuple(Put(name, bytes(100_000)) for name in names)))
    query = ListKvEvents("k", "l", kept.index - 1, previous=True)
    found = page(kept, query)
    assert found.more
    assert 0 < len(found.events) < len(names)
    kept.done(KvPut("other", b""))
    with pytest.raises(CompactedError):
        page(kept, replace(query, revision=found.revision, place=found.place))


def test_compacted_events_are_kept_for_followers(kept: StateHarness) -> None:
    begin = kept.index
    for _ in range(255):
        kept.done(KvPut("a", b"%d" % kept.index))
    kept.failed(CompactHistory(begin), "compacted")
    kept.failed(CompactHistory(kept.index + 1), "future")
    revision = info(kept).revision - 1
    kept.done(CompactHistory(revision))
    kept.failed(CompactHistory(revision), "compacted")
    assert code(lambda: read(kept, ReadRange("a", revision=revision - 1))) == "compacted"
    assert keys(kept, revision=revision) == ["a"]
    kept.done(KvPut("a", b"last"))
    assert page(kept, ListKvEvents("a", revision=begin)).compacted == revision
    assert len(events(kept, revision=begin)) == 256
    kept.time += 2 * MINUTE
    for _ in range(256):
        kept.done(KvPut("b", b"%d" % kept.index))
    assert len(events(kept, revision=revision - 1)) == 3 + 256
    assert code(lambda: events(kept, revision=begin)) == "compacted"


def test_follower_of_quiet_keys_loses_nothing(kept: StateHarness) -> None:
    """Their last change may be older than the history."""
    kept.done(KvPut("quiet/a", b"1"))
    kept.done(KvPut("quiet/b", b"1"))
    kept.done(KvDelete("quiet/b"))
    seen = kept.index
    kept.done(KvPut("other", b"1"))
    kept.done(KvDelete("other"))
    kept.time += 6 * MINUTE
    for _ in range(256):
        kept.done(KvPut("busy", b"%d" % kept.index))
    assert info(kept).begins > seen + 1
    assert events(kept, "quiet/", "quiet0", seen) == []
    kept.done(KvPut("quiet/b", b"2"))
    assert [one.pair.value for one in events(kept, "quiet/", "quiet0", seen)] == [b"2"]
    assert [one.pair.value for one in events(kept, "quiet/b", None, seen)] == [b"2"]
    for key, end in (("quiet/a", "quiet/b"), ("quiet/a", None)):
        assert events(kept, key, end, seen) == []
    for key in ("quiet/a", "quiet/b", "other"):
        assert code(lambda key=key: events(kept, key, None, seen - 3)) == "compacted"


def test_events_come_in_bounded_pages(kept: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mvcc_reads, "_SEARCHED_AT_ONCE", 10)
    monkeypatch.setattr(mvcc_reads, "_MAX_EVENTS", 4)
    begin = kept.index
    for number in range(25):
        kept.done(KvPut("a" if number % 5 else "b", b"%d" % number))
    kept.done(KvDeleteTree(""))
    first = page(kept, ListKvEvents("", "", begin))
    assert ([len(first.events), first.revision, first.place], first.more) == ([4, begin + 4, 1], True)
    nothing = page(kept, ListKvEvents("c", "", begin))
    assert (nothing.events, nothing.revision, nothing.more) == ((), begin + 10, True)
    assert len(events(kept, revision=begin)) == 27
    assert len(events(kept, "a", None, begin)) == 21
    assert [one.pair.key for one in page(kept, ListKvEvents("", "", kept.index, 1)).events] == ["b"]


def test_a_page_holds_some_large_values(kept: StateHarness) -> None:
    begin = kept.index
    for number in range(5):
        kept.done(KvPut("a", b"%d" % number + bytes(400_000)))
    first = page(kept, ListKvEvents("a", None, begin))
    assert ([one.pair.value[:1] for one in first.events], first.more) == ([b"0", b"1"], True)
    assert len(events(kept, "a", None, begin)) == 5


def test_history_restarts_after_a_restore(kept: StateHarness) -> None:
    kept.done(KvPut("a", b"1"))
    before = kept.index
    kept.done(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
    kept.done(FinishRestore("r", 0))
    assert (info(kept).enabled, info(kept).events, info(kept).compacted) == (True, 0, kept.index)
    assert code(lambda: events(kept, revision=before)) == "compacted"
    assert events(kept, revision=kept.index) == []
    assert keys(kept) == []


# --- operations ---------------------------------------------------------------------------------------------------------


def test_a_put_is_always_a_change_and_keeps_a_lock(kept: StateHarness) -> None:
    holder, lease = kept.session("holder"), kept.session("lease", behavior="delete")
    kept.done(KvPut("a", b"1", acquire=holder))
    assert change(kept, Put("a", b"1")) == PutDone()
    assert change(kept, Put("a", previous=True)) == PutDone(
        KvPair("a", b"1", 0, kept.index - 2, kept.index - 1, 0, 2, holder)
    )
    kept.failed(KvChange(Put("a", b"1", lease)), "conflict")
    kept.grant(LockAcquire("l", holder))
    kept.failed(KvChange(Put("l/.lock", b"1", lease)), "conflict")
    kept.failed(KvChange(Put("b", b"1", holder)), "not-found")
    kept.failed(KvChange(Put("b", b"1", "nobody")), "not-found")
    kept.failed(KvChange(Put("b")), "not-found")
    kept.failed(KvChange(Put("b", b"1", None)), "not-found")
    kept.failed(KvChange(Put("", b"1")))
    assert change(kept, Put("b", b"1", lease)) == PutDone()
    assert change(kept, Put("b", b"2", None)) == PutDone()
    assert [pair.session for pair in read(kept, ReadRange("b")).pairs] == [lease]  # type: ignore[union-attr]  # a `Range`
    kept.done(DestroySession(lease))
    assert keys(kept) == ["a", "l/.lock"]


def test_a_lease_has_a_bounded_number_of_keys(kept: StateHarness) -> None:
    lease = kept.session(behavior="delete")
    puts = [Put(f"k/{number}", b"", lease) for number in range(1025)]
    for at in range(0, 1024, 128):
        change(kept, Choice(success=tuple(puts[at : at + 128])))
    kept.failed(KvChange(puts[-1]), "busy")
    change(kept, puts[0])
    begin = kept.index
    kept.done(DestroySession(lease))
    assert {one.revision for one in events(kept, revision=begin)} == {begin + 1}
    assert info(kept).events == 1024 + 1 + 1024


def test_what_one_run_would_do_twice_is_refused(kept: StateHarness) -> None:
    put, other = Put("a", b""), Put("b", b"")
    for wrong in (
        (put, put),
        (put, DeleteRange("", "")),
        (DeleteRange("a"), put),
        (put, Choice(failure=(DeleteRange("a", "b"),))),
        (Choice((), (other,), (put,)), put),
    ):
        assert "duplicate key" in kept.failed(KvChange(Choice(failure=wrong)))
    for right in (
        (put, other),
        (DeleteRange("", ""), DeleteRange("a")),
        (put, DeleteRange("b", "")),
        (Choice((), (put,), (put,)),),
    ):
        assert isinstance(change(kept, Choice(success=right)), TxnResult)


def test_transactions_are_bounded(kept: StateHarness) -> None:
    look = ReadRange("a")
    kept.failed(KvChange(Choice(success=(look,) * 129)))
    kept.failed(KvChange(Choice((Compare("a", "version", "="),) * 129)))
    kept.failed(KvChange(Choice(success=(Choice(success=(look,) * 128),) * 9)))
    nested = Choice()
    for _ in range(8):
        nested = Choice(success=(nested,))
    kept.failed(KvChange(nested))
    assert isinstance(change(kept, nested.success[0]), TxnResult)


def test_the_ranges_of_a_transaction_are_bounded_together(kept: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd_operations, "_MAX_SCANNED", 10)
    for key in "abcde":
        change(kept, Put(key, b"1"))
    old = ReadRange("a", revision=kept.index)
    for _ in range(4):
        change(kept, Put("a", b"2"))
    whole, holds = ReadRange("", "", by="value", limit=1), Compare("", "version", ">", 0, end="")
    assert isinstance(change(kept, Choice((holds,), (whole, Put("f", b"")))), TxnResult)
    for refused in (
        Choice((), (), (whole, whole)),
        Choice((holds, holds)),
        Choice((), (DeleteRange("", ""), whole)),
        Choice((), (old, old, old)),
    ):
        assert "one by one" in kept.failed(KvChange(refused))
    assert code(lambda: read(kept, Choice((), (whole, whole)))) == "invalid"
    assert isinstance(read(kept, whole), Range)


def test_the_work_of_an_operation_is_bounded_by_the_size_of_values(
    kept: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A few large ones, compared a thousand times, took all servers half a minute."""
    monkeypatch.setattr(etcd_operations, "_MAX_COMPARED_BYTES", 2500)
    monkeypatch.setattr(etcd_operations, "_MAX_REPLACED_BYTES", 2500)
    kept.done(RaiseFeatureLevel(kept.term, 7))
    for key in "abc":
        change(kept, Put(key, bytes(1000)))
    one, two = Compare("a", "value", "=", value=b"1"), Compare("a", "version", "=", 1, end="c")
    assert isinstance(change(kept, Choice((one, one), failure=(Put("d", b""),))), TxnResult)
    assert isinstance(read(kept, ReadRange("a", "c", by="value")), Range)
    for refused in (Choice((one, one, one)), Choice((two, two)), ReadRange("a", "d", by="value")):
        assert "would be compared" in kept.failed(KvChange(refused))
        assert code(lambda refused=refused: read(kept, refused)) == "invalid"  # type: ignore[misc]
    for refused in (DeleteRange("a", ""), Choice(success=(Put("a"), DeleteRange("b", "")))):
        assert "in smaller parts" in kept.failed(KvChange(refused))
    assert change(kept, DeleteRange("a", "c")) == Deleted(2)


def test_the_ranges_of_a_transaction_are_bounded_by_the_size_of_values(
    kept: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thousand ranges of a few large values took all servers a minute, although they showed nothing of them."""
    monkeypatch.setattr(etcd_operations, "_MAX_PASSED_BYTES", 4500)
    for key in "ab":
        change(kept, Put(key, bytes(1000)))
    look, many = ReadRange("a", "c", count_only=True), ReadRange("a", "c", keys_only=True, limit=1)
    assert isinstance(change(kept, Choice(success=(look, many, look))), TxnResult), (
        "below level 7 logs mean what they meant"
    )
    kept.done(RaiseFeatureLevel(kept.term, 7))
    assert isinstance(change(kept, Choice(success=(look, many))), TxnResult)
    for refused in (Choice(success=(look, many, look)), Choice(failure=(look, DeleteRange("a", "c"), look))):
        assert "one by one" in kept.failed(KvChange(refused))
        if refused.success:
            assert code(lambda refused=refused: read(kept, refused)) == "invalid"  # type: ignore[misc]


def test_a_range_is_deleted_as_one_change_of_bounded_size(kept: StateHarness) -> None:
    for number in range(9):
        kept.done(KvPut(f"k/{number}", bytes(500_000)))
    assert "previous values" in kept.failed(KvChange(DeleteRange("k/", "k0", previous=True)))
    shown = change(kept, DeleteRange("k/7", "k0", previous=True))
    assert isinstance(shown, Deleted)
    assert [pair.key for pair in shown.previous] == ["k/7", "k/8"]
    kept.machine._rows.limits = replace(kept.machine._rows.limits, rows_for_one_command=6)
    kept.failed(KvChange(DeleteRange("", "")))
    assert change(kept, DeleteRange("k/1", "")) == Deleted(6)


def test_long_answer_is_paged(kept: StateHarness) -> None:
    for number in range(5):
        kept.done(KvPut(f"k/{number}", bytes(400_000)))
    whole = ReadRange("k/", "k0")
    several = Choice(success=(whole, whole, replace(whole, keys_only=True), ReadRange("k/1"), ReadRange("none")))
    first, second, bare, *single = read(kept, several).results  # type: ignore[union-attr]  # a `TxnResult`
    assert single == [Range(count=1, cut=True), Range()]
    assert (len(first.pairs), first.cut, first.count, first.more) == (2, True, 5, False)
    assert (second.pairs, second.cut) == ((), True)
    assert (bare.pairs, bare.cut) == ((), True)
    rest = read(kept, ReadRange("k/", "k0", revision=kept.index, skip=4))
    assert isinstance(rest, Range)
    assert ([pair.key for pair in rest.pairs], rest.cut) == (["k/4"], False)
    for number in range(5000):
        kept.done(KvPut(f"s/{number:04}", b""))
    found, query = 0, ReadRange("s/", "s0", kept.index)
    while True:
        one = read(kept, replace(query, skip=found))
        assert isinstance(one, Range)
        found += len(one.pairs)
        if not one.cut:
            break
    assert found == 5000


def test_a_query_changes_nothing(kept: StateHarness) -> None:
    assert code(lambda: read(kept, Put("a", b""))) == "invalid"
    assert code(lambda: read(kept, Choice(failure=(DeleteRange("a"),)))) == "invalid"


def test_repeated_write_reports_which_branch_was_taken(kept: StateHarness) -> None:
    client = kept.done(RegisterClient()).index
    for number, (operation, ok) in enumerate(
        [(Put("a", b"1"), True), (Choice((Compare("a", "version", ">", 5),)), False), (Choice(), True)], 1
    ):
        assert isinstance(kept.run(KvChange(operation), client, number, 1), KvOutcome)
        assert kept.run(KvChange(operation), client, number, 1) == Done(kept.index - 1, ok=ok)


def test_the_keys_of_a_lease_are_found(kept: StateHarness) -> None:
    lease = kept.session("l", behavior="delete")
    for key in ("a", "b", "c"):
        change(kept, Put(key, b"", lease if key != "b" else ""))
    then = kept.index
    assert keys(kept, lease=lease) == ["a", "c"]
    change(kept, Put("a", b""))
    assert keys(kept, lease=lease) == ["c"]
    assert keys(kept, lease=lease, revision=then) == ["a", "c"]


def test_an_operation_takes_larger_values_than_consul(kept: StateHarness) -> None:
    maximum = Limits().large_value_bytes_below_11
    change(kept, Put("large", bytes(maximum)))
    assert isinstance(kept.run(KvChange(Put("large", bytes(maximum + 1)))), Failure)
    kept.failed(KvPut("large", bytes(maximum)), "invalid")
