"""A bounded in-memory record of which entries the applied commands have touched.

It is not replicated, and holds no values: readers look up the current ones. Only the last touch
of each entry is kept, so a flapping check takes one slot. When the ring is full, the oldest touch
is evicted, and the *floor* of its topic rises: readers from before the floor need a new snapshot.
"""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable
from typing import NamedTuple

from coordd.state.topics import Topic
from coordd.types import Index, Term

MAX_ENTRIES, MAX_BYTES = 32_768, 4 << 20
"""Limits for the number of touches, and for the length of their keys."""
MAX_BACKLOG = 4_096
"""A reader that is further behind gets a snapshot, which costs no more."""
MAX_FLOORS = 16_384
MAX_TERMS = 1_024


class Position(NamedTuple):
    """How far a reader has come: past everything before `index`, and within `index` up to and
    including `key`. A `key` of "" stands for the whole index."""

    index: Index  # type: ignore[assignment]  # hides tuple.index, which is never called
    key: str = ""


class Touch(NamedTuple):
    index: Index  # type: ignore[assignment]  # as above
    topic: Topic
    key: str


class Changelog:
    """The touches after the index `start`, at which the state was opened."""

    def __init__(self, start: Index = 0, term: Term = 0) -> None:
        self._ring: OrderedDict[tuple[Topic, str], None] = OrderedDict()
        self._by_topic: dict[Topic, dict[str, Index]] = {}
        """The keys of each topic, in the order of their last touch."""
        self._bytes = 0
        self._floors: OrderedDict[Topic, Index] = OrderedDict()
        self._floor = start
        """The floor of topics that have none of their own."""
        self._terms = [(start, term)]
        """The first index of each term."""

    def __len__(self) -> int:
        return len(self._ring)

    def record(self, touches: Iterable[Touch]) -> None:
        """Add touches, in the order of their indexes."""
        for index, topic, key in touches:
            keys = self._by_topic.setdefault(topic, {})
            if keys.pop(key, None) is None:
                self._bytes += len(key)
            keys[key] = index
            self._ring[topic, key] = None
            self._ring.move_to_end((topic, key))
        while len(self._ring) > MAX_ENTRIES or self._bytes > MAX_BYTES:
            self._evict()

    def _evict(self) -> None:
        (topic, key), _ = self._ring.popitem(last=False)
        self._bytes -= len(key)
        self._floors[topic] = self._by_topic[topic].pop(key)
        self._floors.move_to_end(topic)
        if not self._by_topic[topic]:
            del self._by_topic[topic]
        if len(self._floors) > MAX_FLOORS:
            self._floor = self._floors.popitem(last=False)[1]

    def floor(self, topic: Topic) -> Index:
        """Return the index after which all touches of a topic are known."""
        return self._floors.get(topic, self._floor)

    def after(self, topic: Topic, position: Position) -> list[Position] | None:
        """Return the touches of a topic after a position in order, or None if there are too many.
        They are complete only if the position is not before the floor."""
        touches: list[Position] = []
        for key, index in reversed(self._by_topic.get(topic, {}).items()):
            if index < position.index or (index == position.index and not position.key):
                break
            if len(touches) == MAX_BACKLOG:
                return None
            if (index, key) > position:
                touches.append(Position(index, key))
        return sorted(touches)

    def record_term(self, index: Index, term: Term) -> None:
        """Record the term of an applied entry."""
        if term > self._terms[-1][1]:
            self._terms = [*self._terms[1 - MAX_TERMS :], (index, term)]

    def term_at(self, index: Index) -> Term | None:
        """Return the term of an applied entry, or None if it is too old."""
        later = bisect_right(self._terms, index, key=lambda first: first[0])
        return self._terms[later - 1][1] if later else None
