"""Events: the last ones are kept, in their order, and a watcher of one name hears of that name alone."""

from coordd.messages.event import Events, FireEvent, ListEvents
from coordd.state.limits import Limits
from tests.unit.state.harness import StateHarness


def test_the_oldest_go() -> None:
    world = StateHarness(limits=Limits(events=3))
    for number in range(5):
        world.done(FireEvent(str(number), "deploy"))
    found = world.get(Events, ListEvents())
    assert [one.event.id for one in found.events] == ["2", "3", "4"]


def test_what_is_refused(world: StateHarness) -> None:
    assert "at most 512 bytes" in world.failed(FireEvent("1", "x", bytes(512)))
    assert "event name" in world.failed(FireEvent("1", ""))
    assert "event filter" in world.failed(FireEvent("1", "x", node_filter="x" * 1025))
    world.done(FireEvent("1", "x", bytes(511)))
