"""The decision that a blocking query takes when its subscription and its read disagree."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest
from msgspec.structs import replace

from coordd.messages.client import Read, ReadResult, View
from coordd.messages.query import KvList, KvPairs
from coordd_agent.requests.blocking import LAG_ATTEMPTS, LAG_S, BlockingQueries, Wait, decide
from coordd_agent.runtime.future import Future
from coordd_agent.views.table import SharedView

BODY = Read(KvList("a"), index=10, wait_ms=1000)
STALE = replace(BODY, consistency="stale")
START = Wait(10, 10)


def view(index: int, changed: int, *, filtered: bool = False, reset: bool = False) -> View:
    return View(1, index, 0, KvPairs(()), filtered, changed, reset)


def result(index: int, *, filtered: bool = False) -> ReadResult:
    return ReadResult(index, KvPairs(()), 0, known_leader=True, filtered=filtered)


@pytest.mark.parametrize(
    ("body", "last", "seen", "index", "expected"),
    [
        pytest.param(BODY, START, view(12, 11), 11, result(11), id="change"),
        pytest.param(BODY, START, view(3, 2, reset=True), 2, result(2), id="new cluster"),
        pytest.param(BODY, START, view(12, 11), 10, Wait(10, 10, 1, LAG_S), id="lagging read"),
        pytest.param(BODY, START, view(9, 8), 10, Wait(10, 0), id="lagging view"),
        pytest.param(BODY, START, view(9, 8), 8, Wait(10, 0, verifies_index=True), id="unknown index"),
        pytest.param(BODY, START, view(12, 11, filtered=True), 10, Wait(11, 12), id="filtered"),
        pytest.param(BODY, Wait(30, 31), view(12, 11), 10, Wait(10, 0), id="older view after a filtered one"),
        pytest.param(STALE, START, view(12, 11, filtered=True), 10, Wait(10, 10, 1, LAG_S), id="filtered and stale"),
        pytest.param(
            STALE,
            Wait(10, 10, LAG_ATTEMPTS),
            view(12, 11, filtered=True),
            10,
            Wait(11, 12, LAG_ATTEMPTS + 1, read_after_s=LAG_S * 32),
            id="filtered and still stale",
        ),
    ],
)
def test_decision_after_a_read(body: Read, last: Wait, seen: View, index: int, expected: ReadResult | Wait) -> None:
    assert decide(body, last, seen, result(index), is_over=False) == expected


@pytest.mark.parametrize(("body", "filtered", "index"), [(BODY, True, 10), (BODY, False, 7), (STALE, True, 7)])
def test_index_at_the_end_of_the_wait(body: Read, filtered: bool, index: int) -> None:
    assert decide(body, START, None, result(7, filtered=filtered), is_over=True) == result(index, filtered=filtered)


async def test_new_cluster_between_two_waits_ends_the_query() -> None:
    subscriptions = MagicMock(was_reset_recently=False, reset_at=1.0)
    subscriptions.wait_past = AsyncMock(side_effect=[view(11, 11), AssertionError("waits for the lost index")])

    def read(*arguments: object, **options: object) -> Future[ReadResult]:
        reply: Future[ReadResult] = Future()
        reply.set_result(result(2 if subscriptions.was_reset_recently else 10))
        subscriptions.was_reset_recently = True
        return reply

    quota = MagicMock(authenticate=AsyncMock())
    queries = BlockingQueries(MagicMock(), subscriptions, MagicMock(join=read), quota, MagicMock())
    assert await queries.run(replace(BODY, wait_ms=600_000), "", 600.0) == result(2)


@pytest.mark.parametrize(("body", "retries"), [(BODY, 0), (STALE, LAG_ATTEMPTS)])
async def test_filtered_view_of_a_lost_cluster_hides_no_change_of_the_new_one(body: Read, retries: int) -> None:
    """The new cluster's first view arrives during a read, so the next wait sees no reset."""
    seen, wait = view(343, 343, filtered=True), Wait(10, 10, retries)
    for shared in (SharedView(view(88, 10, filtered=True)), SharedView(view(90, 90, filtered=True))):
        decision = decide(body, wait, seen, result(10, filtered=True), is_over=False)
        assert isinstance(decision, Wait)
        wait = decision
        async with asyncio.timeout(5):
            seen = await shared.past(wait.past, wait.known)
        assert seen is shared.view
