"""Each check accepts a correct history, and detects a history that breaks its guarantee."""

from typing import Any

import pytest
from msgspec.structs import replace

from tests.correctness.etcd_guarantees.activity import MINIMUM, activity, shortfalls
from tests.correctness.etcd_guarantees.checks import violations
from tests.correctness.etcd_guarantees.history import (
    Action,
    Compaction,
    Compare,
    Delete,
    Delivery,
    Event,
    Failure,
    Get,
    History,
    KeyValue,
    Operation,
    Put,
    Request,
    Response,
    Stream,
    Watch,
    WatchRequest,
)

A1, A2, B = KeyValue("a", "1", 10, 10, 1), KeyValue("a", "2", 10, 20, 2), KeyValue("b", "3", 20, 20, 1)
PUT_A1, PUT_A2, PUT_B, DELETE_B = Event(10, "a", A1), Event(20, "a", A2), Event(20, "b", B), Event(30, "b", None)


def operation(start: float, action: Action, outcome: Response | Failure, endpoint: int = 0, **fields: Any) -> Operation:
    return Operation(endpoint, start, start + 0.5, Request((action,), **fields), outcome)


def read(start: float, revision: int, *pairs: KeyValue, endpoint: int = 1, **fields: Any) -> Operation:
    return operation(start, Get("a", "z"), Response(revision, (pairs,)), endpoint, **fields)


FIRST = operation(1, Put("a", "1"), Response(10, ((),)))
SECOND = Operation(
    0, 2, 2.5, Request((Put("a", "2"), Put("b", "3")), (Get("a"),), (Compare("a", 10),)), Response(20, ((A1,), ()))
)
THIRD = operation(3, Delete("b"), Response(30, ((B,),)))


def history(*more: Operation, writes: tuple[Operation, ...] = (FIRST, SECOND, THIRD), **fields: Any) -> History:
    """Return a history with three writes at endpoint 0, which start at the times 1, 2 and 3."""
    return History([*writes, *more], changes=[PUT_A1, PUT_A2, PUT_B, DELETE_B], **fields)


def watch(*responses: tuple[Event, ...] | int, start: int = 10, **fields: Any) -> Watch:
    """Return a watch of all keys. A number stands for a progress notification."""
    deliveries = [
        Delivery(time, response) if isinstance(response, int) else Delivery(time, response[-1].revision, response)
        for time, response in enumerate(responses, 5)
    ]
    return Watch(WatchRequest("a", "z", start), deliveries=deliveries, **fields)


def watched(*watches: Watch, status: str = "", **fields: Any) -> History:
    return history(streams=[Stream(0, list(watches), status)], **fields)


def with_request(original: Watch, **fields: Any) -> Watch:
    return replace(original, request=replace(original.request, **fields))


def unknown(original: Operation, **fields: Any) -> Operation:
    return replace(original, outcome="unknown", **fields)


ALL_EVENTS = (PUT_A1,), (PUT_A2, PUT_B), (DELETE_B,)
COMPACTED = [Compaction(3.6, 20)]

CORRECT = {
    "current read": history(read(4, 30, A2)),
    "reads during a write": history(read(2.1, 10, A1), read(2.2, 20, A2, B)),
    "stale serializable read at another endpoint": history(read(4, 10, A1, serializable=True)),
    "read of the past": history(operation(4, Get("a", revision=15), Response(30, ((A1,),)))),
    "read of a compacted revision": history(operation(4, Get("a", revision=10), "compacted"), compactions=COMPACTED),
    "read of a future revision": history(operation(2.1, Get("a", revision=20), "future")),
    "failed comparison": history(replace(SECOND, start=4, end=5, outcome=Response(30, ((A2,),), succeeded=False))),
    "deletion of nothing": history(operation(4, Delete("b"), Response(30, ((),)))),
    "unknown write without effect": history(operation(1, Put("a", "lost"), "unknown")),
    "unknown writes that take effect late": history(writes=(FIRST, unknown(SECOND), unknown(THIRD, start=0, end=0.1))),
    "all events": watched(watch(*ALL_EVENTS, must_reach=30), status="UNAVAILABLE"),
    "several revisions in a response": watched(watch((PUT_A1, PUT_A2, PUT_B))),
    "progress": watched(watch(9, (PUT_A1,), 10, 19, (PUT_A2, PUT_B))),
    "watch from now": watched(watch((DELETE_B,), start=0, created_revision=20)),
    "filtered watch": watched(with_request(watch(29, (DELETE_B,)), no_put=True)),
    "previous value": watched(with_request(watch((replace(DELETE_B, previous=B),), start=21), prev_kv=True)),
    "compacted previous value": watched(
        with_request(watch((PUT_A2, PUT_B), start=20), prev_kv=True), compactions=COMPACTED
    ),
    "compacted watch": watched(watch(cancel_reason="", compact_revision=20), compactions=COMPACTED),
}

BROKEN = {
    "linearizable": {
        "stale read at another endpoint": history(read(4, 20, A2, B)),
        "stale value with the current revision": history(read(4, 30, A1)),
        "stale read after another read": history(
            read(2.1, 20, A2, B), read(2.7, 10, A1, endpoint=2), writes=(FIRST, replace(SECOND, end=2.9), THIRD)
        ),
        "stale read after an event": history(
            read(6, 20, A2, B),
            writes=(FIRST, SECOND, unknown(THIRD)),
            streams=[Stream(0, [watch((DELETE_B,), start=30)])],
        ),
        "read of a write that had not begun": history(read(2.4, 30, A2)),
        "read of an unknown write that had not begun": history(
            read(2.4, 30, A2), writes=(FIRST, SECOND, unknown(THIRD))
        ),
        "half a transaction": history(read(2.1, 20, A2, serializable=True)),
        "lost write": history(operation(4, Put("c", "4"), Response(40, ((),)))),
        "two writes with one revision": history(THIRD),
        "change without a request": history(writes=(FIRST, SECOND)),
        "wrong branch": history(replace(SECOND, start=1.6, end=1.7, outcome=Response(10, ((A1,),), succeeded=False))),
        "unknown write that takes effect twice": History(
            [unknown(FIRST)], changes=[PUT_A1, Event(20, "a", KeyValue("a", "1", 10, 20, 2))]
        ),
        "wrong version": History([unknown(FIRST)], changes=[Event(10, "a", replace(A1, version=2))]),
        "known revision called future": history(operation(4, Get("a", revision=30), "future", 1)),
        "kept revision called compacted": history(
            operation(4, Get("a", revision=20), "compacted"), compactions=COMPACTED
        ),
    },
    "monotonic": {
        "serializable read misses a write": history(read(4, 20, A2, B, endpoint=0, serializable=True)),
        "returned revision called future": history(operation(4, Get("a", revision=30), "future", serializable=True)),
        "watch created in the past": watched(watch(requested_at=4, created_revision=20)),
    },
    "ordered": {"swapped revisions": watched(watch((PUT_A1,), (DELETE_B,), (PUT_A2, PUT_B)))},
    "unique": {"repeated event": watched(watch((PUT_A1,), (PUT_A1,)))},
    "reliable": {
        "gap": watched(watch((PUT_A1,), (DELETE_B,))),
        "stalled watch": watched(watch((PUT_A1,), must_reach=30)),
        "watch that is never created": watched(watch(start=0), stalled_watchers=1),
        "silent watch": watched(watch(must_reach=30)),
        "wrong value": watched(watch((Event(10, "a", replace(A1, value="x")),))),
        "key outside the range": watched(with_request(watch((PUT_A1,)), key="b")),
        "missing previous value": watched(with_request(watch((DELETE_B,), start=30), prev_kv=True)),
    },
    "atomic": {
        "split revision": watched(watch((PUT_A1, PUT_A2), (PUT_B,))),
        "partial revision": watched(watch((PUT_A1,), (PUT_B,), (DELETE_B,))),
    },
    "resumable": {
        "late start": watched(watch((PUT_A2, PUT_B))),
        "early start": watched(watch(*ALL_EVENTS, start=11)),
        "cancel without a compaction": watched(watch(cancel_reason="", compact_revision=20)),
        "cancel at the compact revision": watched(
            watch(start=20, cancel_reason="", compact_revision=20), compactions=COMPACTED
        ),
        "cancel for another reason": watched(watch(cancel_reason="busy"), compactions=COMPACTED),
        "final status": watched(watch(), status="UNKNOWN"),
    },
    "bookmarkable": {
        "progress below an event": watched(watch((PUT_A1,), (PUT_A2, PUT_B), 15)),
        "progress ahead of an event": watched(watch((PUT_A1,), 20)),
        "event after its progress": watched(watch(10, (PUT_A1,))),
        "progress below an event of another watch": watched(
            watch((PUT_A1,)), Watch(WatchRequest("idle", "", 1), deliveries=[Delivery(6, 9, broadcast=True)])
        ),
    },
}


@pytest.mark.parametrize("name", CORRECT)
def test_correct_history_passes(name: str) -> None:
    assert violations(CORRECT[name]) == {}


@pytest.mark.parametrize(
    ("guarantee", "name"), [(guarantee, name) for guarantee in BROKEN for name in BROKEN[guarantee]]
)
def test_broken_history_violates_only_its_guarantee(guarantee: str, name: str) -> None:
    assert list(violations(BROKEN[guarantee][name])) == [guarantee]


def test_unknown_deletions_are_matched_in_any_order() -> None:
    """The wide deletion can explain both revisions, and the narrow one only the first."""
    deletions = operation(3, Delete("a", "z"), "unknown"), operation(3, Delete("a"), "unknown")
    again = Event(40, "b", KeyValue("b", "4", 40, 40, 1))
    changes = [Event(10, "a", A1), Event(30, "a", None), again, Event(50, "b", None)]
    operations = [FIRST, *deletions, operation(4, Put("b", "4"), Response(40, ((),)))]
    assert violations(History(operations, changes=changes)) == {}


def test_empty_history_has_too_little_activity() -> None:
    assert violations(History()) == {}
    assert len(shortfalls(activity(History()), MINIMUM)) == len(MINIMUM)


def test_activity_counts_only_answered_requests() -> None:
    counts = activity(history(read(4, 30, A2), unknown(read(5, 30)), writes=(FIRST, SECOND, unknown(THIRD))))
    assert {name: count for name, count in counts.items() if count} == {
        "writes": 2,
        "linearizable reads": 1,
        "comparisons that held": 1,
        "unknown outcomes that took effect": 1,
    }


@pytest.mark.parametrize(("start", "is_violation"), [(3.8, False), (4.1, True), (4.7, False)])
def test_read_within_a_revocation_must_fail(start: float, is_violation: bool) -> None:
    answered = replace(read(start, 30, A2), by_reader=True)
    assert ("authorized" in violations(history(answered, revocations=[(4, 5)]))) == is_violation
