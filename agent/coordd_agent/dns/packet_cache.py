"""A cache of encoded responses, keyed by the query's bytes. Both exclude the message id.

The server looks each query up in `ready` directly, and picks one of several variants at random,
each with the instances in a different order. On a miss, `take` searches all entries; if that misses
too, the answer is built and stored with `put`.

A large service has more instances than fit in one answer, so a new variant periodically replaces
the oldest.

The cache is bounded by entries and bytes, and evicts the oldest first. A negative answer is cached
only on its second query, so that a flood of random names can't evict useful answers.
"""

from collections.abc import Callable, Iterable

from coordd_agent.cluster.remote import AnyQuery

VARIANTS = 8
NOTHING = (b"",) * VARIANTS
_MAX_DRAWN_AT_ONCE = 1_500
"""For longer answers, each query builds only one variant, because building is slow."""
_MAX_KEY_BYTES = 300
"""Longest question whose answer is stored. No ordinary question is longer."""


class _Entry:
    __slots__ = ("queries", "size", "variants", "varies")

    def __init__(self) -> None:
        self.queries: frozenset[AnyQuery] = frozenset()
        self.variants: tuple[bytes, ...] = ()
        """The newest last, used once there are `VARIANTS` of them. Equal ones are the same object."""
        self.varies = False
        self.size = 0

    def add(self, message: bytes, draw: Callable[[], bytes] | None) -> None:
        """Add a variant. `draw` is explained at `PackedAnswers.put`."""
        variants = [*self.variants, message][-VARIANTS:]
        if draw is None:
            variants = [message] * VARIANTS
        elif len(variants) > 1 and len(message) <= _MAX_DRAWN_AT_ONCE:
            # The question has come for the second time. Building the other variants is cheap now, because the data is
            # still in the CPU cache.
            variants += [draw() for _ in range(VARIANTS - len(variants))]
        different: dict[bytes, bytes] = {}
        # Made from a list, because a tuple made from a generator is reallocated while it grows, and is then slower to read.
        self.variants = tuple([different.setdefault(variant, variant) for variant in variants])
        self.varies = draw is not None
        self.size = sum(map(len, different))


class PackedAnswers:
    """Cached responses for one transport. Everything in `ready` is also in its entry, and
    `_made_from` has each question under each of its queries."""

    def __init__(self, max_entries: int, max_bytes: int) -> None:
        self.ready: dict[bytes, tuple[bytes, ...]] = {}
        self.bytes = 0
        self._entries: dict[bytes, _Entry] = {}
        self._made_from: dict[AnyQuery, set[bytes]] = {}
        self._seen_once: set[int] = set()
        """Hashes of questions for names that don't exist, after the first time."""
        self._max_entries = max_entries
        self._max_bytes = max_bytes

    def put(
        self,
        key: bytes,
        message: bytes,
        queries: Iterable[AnyQuery],
        draw: Callable[[], bytes] | None = None,
        absent: bool = False,
    ) -> None:
        """Store `message` as an answer to the question `key`, made from the views of `queries`.
        `draw` builds another variant, if there are others. `absent` says that the name does not
        exist."""
        if not key or len(key) > _MAX_KEY_BYTES or len(key) + len(message) > self._max_bytes:
            return
        entry = self._entries.get(key)
        if entry is None:
            if absent and self._is_first(key):
                return
            entry = self._entries[key] = _Entry()
            self.bytes += len(key)
        self._link(key, entry, frozenset(queries))
        self.bytes -= entry.size
        entry.add(message, draw)
        self.bytes += entry.size
        self.take(key)
        self._make_room()

    def take(self, key: bytes) -> tuple[bytes, ...]:
        """Return the variants of an answer and make them `ready`, or return `NOTHING`."""
        entry = self._entries.get(key)
        if entry is None or len(entry.variants) < VARIANTS:
            return NOTHING
        self.ready[key] = entry.variants
        return entry.variants

    def varies(self, key: bytes) -> bool:
        """Return whether rebuilding a cached answer may give a different variant."""
        return key in self.ready and self._entries[key].varies

    def take_used(self) -> set[AnyQuery]:
        """Return the queries behind all answers that were ready since the last call."""
        used = {query for key in self.ready for query in self._entries[key].queries}
        self.ready.clear()
        return used

    def drop(self, query: AnyQuery) -> None:
        """Invalidate all answers that were built from the view of `query`."""
        for key in self._made_from.pop(query, ()):
            self._remove(key)

    def clear(self) -> None:
        for key in list(self._entries):
            self._remove(key)

    def __len__(self) -> int:
        return len(self._entries)

    def _is_first(self, key: bytes) -> bool:
        mark = hash(key)
        if mark in self._seen_once:
            self._seen_once.remove(mark)
            return False
        if len(self._seen_once) >= self._max_entries:
            self._seen_once.clear()
        self._seen_once.add(mark)
        return True

    def _link(self, key: bytes, entry: _Entry, queries: frozenset[AnyQuery]) -> None:
        for query in entry.queries - queries:
            self._unlink(key, query)
        for query in queries - entry.queries:
            self._made_from.setdefault(query, set()).add(key)
        entry.queries = queries

    def _unlink(self, key: bytes, query: AnyQuery) -> None:
        keys = self._made_from.get(query)
        if keys is not None:
            keys.discard(key)
            if not keys:
                del self._made_from[query]

    def _remove(self, key: bytes) -> None:
        entry = self._entries.pop(key, None)
        if entry is None:
            return
        self.ready.pop(key, None)
        self.bytes -= len(key) + entry.size
        for query in entry.queries:
            self._unlink(key, query)

    def _make_room(self) -> None:
        while len(self._entries) > self._max_entries or self.bytes > self._max_bytes:
            self._remove(next(iter(self._entries)))
