"""The indexes of the last two changes of selected topics, in memory.

A server that has evaluated a query at two indexes has seen every result in between if at most one
entry has changed the query's topics meanwhile. `server/requests/filtered_index.py` relies on that.
"""

from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass

from coordd.messages.key_index import KeyIndex, Selector
from coordd.state.topics import KV, KV_PREFIX, Topic
from coordd.types import Index

MAX_MATCHED = 2_000
"""An entry that changes more topics is not matched to prefixes: it counts as a change of each."""


@dataclass(slots=True, eq=False)
class _Tracked:
    since: Index
    """Changes up to this index are unknown, except for `last`."""
    last: Index = 0
    users: int = 0

    def record(self, index: Index) -> None:
        if index > self.last:
            self.since, self.last = max(self.since, self.last), index


class TopicHistory:
    """The callers of `track` bound the number of topics."""

    def __init__(self) -> None:
        self._topics: dict[Topic, _Tracked] = {}
        self._prefixes: KeyIndex[_Tracked] = KeyIndex()
        self._any_prefix = _Tracked(0)

    def __len__(self) -> int:
        return len(self._topics)

    def track(self, topics: Iterable[Topic], applied: Index) -> None:
        """Record the changes of these topics after the index `applied`, until `untrack`."""
        for topic in topics:
            if (tracked := self._topics.get(topic)) is None:
                tracked = self._topics[topic] = _Tracked(applied)
                if topic[0] == KV_PREFIX:
                    self._prefixes.add(Selector(topic[1], True), tracked)
            tracked.users += 1

    def untrack(self, topics: Iterable[Topic]) -> None:
        for topic in topics:
            tracked = self._topics[topic]
            tracked.users -= 1
            if not tracked.users:
                del self._topics[topic]
                if topic[0] == KV_PREFIX:
                    self._prefixes.remove(Selector(topic[1], True), tracked)

    def record(self, index: Index, changes: Set[Topic]) -> None:
        """Record the topics that the entry at `index` has changed."""
        for topic in self._topics.keys() & changes:
            self._topics[topic].record(index)
        if len(changes) > MAX_MATCHED:
            self._any_prefix.record(index)
            return
        for tracked in self._prefixes.find_by_prefix([topic[1] for topic in changes if topic[0] == KV]):
            tracked.record(index)

    def changed_at_most_once(self, topics: Iterable[Topic], after: Index) -> bool:
        """Return whether it is certain that at most one entry after an index has changed any of
        these topics. All of them must be tracked."""
        histories = list(self._histories(topics))
        changes = {tracked.last for tracked in histories if tracked.last > after}
        return len(changes) <= 1 and all(tracked.since <= after for tracked in histories)

    def _histories(self, topics: Iterable[Topic]) -> Iterator[_Tracked]:
        for topic in topics:
            yield self._topics[topic]
            if topic[0] == KV_PREFIX:
                yield self._any_prefix
