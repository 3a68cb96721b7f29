"""Watch responses are assigned to watches as etcd's Go client assigns them."""

from typing import Any

from coordd_agent.etcd.connection import wire
from tests.correctness.etcd_guarantees.client import Dispatcher
from tests.correctness.etcd_guarantees.history import Watch, WatchRequest


def response(watch_id: int, *revisions: int, **fields: Any) -> Any:
    events = [{"kv": {"key": b"k", "mod_revision": revision}} for revision in revisions]
    return wire.WatchResponse(header={"revision": 9}, watch_id=watch_id, events=events, **fields)


def dispatch(*responses: Any) -> list[list[list[int]]]:
    """Return the revisions in each delivery to the watches 0 and 1, and to a third that is not created yet."""
    dispatcher, watches = Dispatcher(), [Watch(WatchRequest("k")) for _ in range(3)]
    dispatcher.pending += watches
    for message in (response(0, created=True), response(1, created=True), *responses):
        dispatcher.receive(message, 0)
    return [[[event.revision for event in delivery.events] for delivery in watch.deliveries] for watch in watches]


def test_fragments_are_joined() -> None:
    assert dispatch(response(0, 1, fragment=True), response(0, 2), response(1, 3)) == [[[1, 2]], [[3]], []]


def test_responses_between_fragments_are_dropped() -> None:
    assert dispatch(response(0, 1, fragment=True), response(1, 3), response(-1), response(0, 2)) == [[[1, 2]], [], []]


def test_creation_discards_collected_fragments() -> None:
    assert dispatch(response(0, 1, fragment=True), response(2, created=True), response(0, 2)) == [[[2]], [], []]


def test_progress_goes_to_all_created_watches() -> None:
    assert dispatch(response(-1), response(1, canceled=True), response(-1)) == [[[], []], [[]], []]
