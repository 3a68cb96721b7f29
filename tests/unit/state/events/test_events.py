"""User events: retention and validation."""

from coordd.messages.event import Events, FireEvent, ListEvents
from coordd.state.limits import Limits
from tests.support.state.harness import StateHarness


def test_oldest_events_are_dropped() -> None:
    state = StateHarness(limits=Limits(events=3))
    for number in range(5):
        state.done(FireEvent(str(number), "deploy"))
    assert [event.event.id for event in state.get(Events, ListEvents()).events] == ["2", "3", "4"]


def test_invalid_events_fail(state: StateHarness) -> None:
    assert "at most 512 bytes" in state.failed(FireEvent("1", "x", bytes(512)))
    assert "event name" in state.failed(FireEvent("1", ""))
    assert "event filter" in state.failed(FireEvent("1", "x", node_filter="x" * 1025))
    state.done(FireEvent("1", "x", bytes(511)))
