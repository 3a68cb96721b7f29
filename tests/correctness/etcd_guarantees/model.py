"""The sequential specification of etcd's key-value store, and its states during a run."""

from bisect import bisect_right
from collections.abc import Container, Iterable, Mapping
from typing import TypeAlias

from tests.correctness.etcd_guarantees.history import Delete, Event, Get, KeyValue, Put, Request, Response

State: TypeAlias = Mapping[str, KeyValue]
_CHECKPOINT_REVISIONS = 16
"""The change log stores one state for this many revisions."""


def in_range(key: str, first: str, end: str) -> bool:
    return first <= key < end if end else key == first


class ChangeLog:
    """The events of each revision, and the state after it."""

    def __init__(self, changes: Iterable[Event], claims: Container[str] = ()) -> None:
        """`claims` has the keys that the lock and election services write."""
        by_revision: dict[int, dict[str, Event]] = {}
        for event in changes:
            by_revision.setdefault(event.revision, {})[event.key] = event
        self.revisions = sorted(by_revision)
        self.events: dict[int, list[Event]] = {}
        """Sorted by key, and with `previous`."""
        self.requested: dict[int, list[Event]] = {}
        """The events that a key operation must explain: all but claims, and deletions of leased keys."""
        self._checkpoints: list[State] = [{}]
        state: dict[str, KeyValue] = {}
        for count, revision in enumerate(self.revisions, 1):
            self.events[revision] = [
                _change(state, revision, key, event.current) for key, event in sorted(by_revision[revision].items())
            ]
            requested = [event for event in self.events[revision] if event.key not in claims and not ended_lease(event)]
            if requested:
                self.requested[revision] = requested
            if count % _CHECKPOINT_REVISIONS == 0:
                self._checkpoints.append(dict(state))

    def state_at(self, revision: int) -> State:
        count = bisect_right(self.revisions, revision)
        checkpoint = count // _CHECKPOINT_REVISIONS
        state = dict(self._checkpoints[checkpoint])
        for replayed in self.revisions[checkpoint * _CHECKPOINT_REVISIONS : count]:
            for event in self.events[replayed]:
                _change(state, replayed, event.key, event.current)
        return state

    def state_before(self, revision: int) -> State:
        """Return the state on which the write of a revision runs.

        Leases that expire in the same revision are gone by then, so that the write's ranges equal a read at its
        revision.
        """
        state = dict(self.state_at(revision - 1))
        for event in filter(ended_lease, self.events.get(revision, ())):
            del state[event.key]
        return state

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
                case Put(key, value, prev_kv, lease):
                    results.append(_select(state, key, "") if prev_kv else ())
                    created, version = (old.create_revision, old.version) if (old := state.get(key)) else (revision, 0)
                    pair = KeyValue(key, value, created, revision, version + 1, lease)
                    events.append(_change(state, revision, key, pair))
                case Delete(key, end):
                    results.append(_select(state, key, end))
                    events += [_change(state, revision, pair.key, None) for pair in results[-1]]
        return Response(revision, tuple(results), succeeded), sorted(events, key=lambda event: event.key)


def ended_lease(event: Event) -> int:
    """Return the lease of the key that an event deletes, or 0."""
    return event.previous.lease if event.previous and not event.current else 0


def has_written(request: Request, response: Response) -> bool:
    """Return whether a response says that its request changed a key."""
    actions = request.success if response.succeeded else request.failure
    return any(
        isinstance(action, Put) or (isinstance(action, Delete) and bool(result))
        for action, result in zip(actions, response.results, strict=False)
    )


def _select(state: State, first: str, end: str) -> tuple[KeyValue, ...]:
    if not end:
        return (state[first],) if first in state else ()
    return tuple(state[key] for key in sorted(state) if in_range(key, first, end))


def _change(state: dict[str, KeyValue], revision: int, key: str, current: KeyValue | None) -> Event:
    previous = state.pop(key, None)
    if current is not None:
        state[key] = current
    return Event(revision, key, current, previous)
