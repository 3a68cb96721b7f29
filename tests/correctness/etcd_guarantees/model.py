"""The sequential specification of etcd's key-value store, and its states during a run."""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from typing import TypeAlias

from tests.correctness.etcd_guarantees.history import Delete, Event, Get, KeyValue, Put, Request, Response

State: TypeAlias = Mapping[str, KeyValue]


def in_range(key: str, first: str, end: str) -> bool:
    return first <= key < end if end else key == first


class ChangeLog:
    """The events of each revision, and the state after it."""

    def __init__(self, changes: Iterable[Event]) -> None:
        by_revision: dict[int, dict[str, Event]] = {}
        for event in changes:
            by_revision.setdefault(event.revision, {})[event.key] = event
        self.revisions = sorted(by_revision)
        self.events: dict[int, list[Event]] = {}
        """Sorted by key, and with `previous`."""
        self._states: list[State] = [{}]
        for revision in self.revisions:
            state = dict(self._states[-1])
            self.events[revision] = [
                _change(state, revision, key, event.current) for key, event in sorted(by_revision[revision].items())
            ]
            self._states.append(state)

    def state_at(self, revision: int) -> State:
        return self._states[bisect_right(self.revisions, revision)]

    def between(self, first: int, last: int) -> list[Event]:
        """Return the events from the revision `first` to `last`, both included."""
        revisions = self.revisions[bisect_right(self.revisions, first - 1) : bisect_right(self.revisions, last)]
        return [event for revision in revisions for event in self.events[revision]]

    def execute(self, request: Request, state: State, revision: int) -> tuple[Response, list[Event]]:
        """Return the response and the events, sorted by key, of a request that runs on `state`."""
        state = dict(state)
        succeeded = all(
            compare.mod_revision == (state[compare.key].mod_revision if compare.key in state else 0)
            for compare in request.compares
        )
        results: list[tuple[KeyValue, ...]] = []
        events: list[Event] = []
        for action in request.success if succeeded else request.failure:
            match action:
                case Get(key, end, past):
                    results.append(_select(self.state_at(past) if past else state, key, end))
                case Put(key, value, prev_kv):
                    results.append(_select(state, key, "") if prev_kv else ())
                    created, version = (old.create_revision, old.version) if (old := state.get(key)) else (revision, 0)
                    events.append(_change(state, revision, key, KeyValue(key, value, created, revision, version + 1)))
                case Delete(key, end):
                    results.append(_select(state, key, end))
                    events += [_change(state, revision, pair.key, None) for pair in results[-1]]
        return Response(revision, tuple(results), succeeded), sorted(events, key=lambda event: event.key)


def has_written(request: Request, response: Response) -> bool:
    """Return whether a response says that its request changed a key."""
    actions = request.success if response.succeeded else request.failure
    return any(
        isinstance(action, Put) or (isinstance(action, Delete) and bool(result))
        for action, result in zip(actions, response.results, strict=False)
    )


def _select(state: State, first: str, end: str) -> tuple[KeyValue, ...]:
    return tuple(state[key] for key in sorted(state) if in_range(key, first, end))


def _change(state: dict[str, KeyValue], revision: int, key: str, current: KeyValue | None) -> Event:
    previous = state.pop(key, None)
    if current is not None:
        state[key] = current
    return Event(revision, key, current, previous)
