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
MISS = (b"",) * VARIANTS
_MAX_EAGER_BYTES = 1_500
"""Largest response whose variants are all built at once. Larger ones are slow to build, so each query adds one."""
_MAX_KEY_BYTES = 300
"""Longest cacheable query. Ordinary queries are shorter."""


class _Entry:
    __slots__ = ("queries", "size", "variants", "varies")

    def __init__(self) -> None:
        self.queries: frozenset[AnyQuery] = frozenset()
        self.variants: tuple[bytes, ...] = ()
        """Encoded responses, newest last, served once there are `VARIANTS` of them. Duplicates share one object."""
        self.varies = False
        self.size = 0

    def add(self, message: bytes, build_variant: Callable[[], bytes] | None) -> None:
        """Add a variant. See `PacketCache.put` for `build_variant`."""
        variants = [*self.variants, message][-VARIANTS:]
        if build_variant is None:
            variants = [message] * VARIANTS
        elif len(variants) > 1 and len(message) <= _MAX_EAGER_BYTES:
            # This is a repeated query. Building the other variants is cheap now, because the data
            # is still in the CPU cache.
            variants += [build_variant() for _ in range(VARIANTS - len(variants))]
        unique: dict[bytes, bytes] = {}
        # Use a list: a tuple built from a generator is reallocated as it grows, and is then slower
        # to read.
        self.variants = tuple([unique.setdefault(variant, variant) for variant in variants])
        self.varies = build_variant is not None
        self.size = sum(map(len, unique))


class PacketCache:
    """Cached responses for one transport.

    Invariants: `ready` is a subset of `_entries`, and `_keys_by_query` lists each key under every
    catalog query that its response depends on.
    """

    def __init__(self, max_entries: int, max_bytes: int) -> None:
        self.ready: dict[bytes, tuple[bytes, ...]] = {}
        self.bytes = 0
        self._entries: dict[bytes, _Entry] = {}
        self._keys_by_query: dict[AnyQuery, set[bytes]] = {}
        self._seen_once: set[int] = set()
        """Hashes of NXDOMAIN questions that were seen once and are not cached yet."""
        self._max_entries = max_entries
        self._max_bytes = max_bytes

    def put(
        self,
        key: bytes,
        message: bytes,
        queries: Iterable[AnyQuery],
        build_variant: Callable[[], bytes] | None = None,
        negative: bool = False,
    ) -> None:
        """Cache `message` as a response to the question `key`. The response depends on the views of `queries`.

        `build_variant` builds another variant, or is None if the response never varies. `negative`
        marks an NXDOMAIN response.
        """
        if not key or len(key) > _MAX_KEY_BYTES or len(key) + len(message) > self._max_bytes:
            return
        entry = self._entries.get(key)
        if entry is None:
            if negative and self._is_first_miss(key):
                return
            entry = self._entries[key] = _Entry()
            self.bytes += len(key)
        self._link(key, entry, frozenset(queries))
        self.bytes -= entry.size
        entry.add(message, build_variant)
        self.bytes += entry.size
        self.take(key)
        self._enforce_limits()

    def take(self, key: bytes) -> tuple[bytes, ...]:
        """Return a response's variants and add them to `ready`, or return `MISS`."""
        entry = self._entries.get(key)
        if entry is None or len(entry.variants) < VARIANTS:
            return MISS
        self.ready[key] = entry.variants
        return entry.variants

    def varies(self, key: bytes) -> bool:
        """Return whether rebuilding a cached answer may give a different variant."""
        return key in self.ready and self._entries[key].varies

    def take_used(self) -> set[AnyQuery]:
        """Return the catalog queries that the responses in `ready` depend on, and clear `ready`."""
        used = {query for key in self.ready for query in self._entries[key].queries}
        self.ready.clear()
        return used

    def invalidate(self, query: AnyQuery) -> None:
        """Invalidate all answers that were built from the view of `query`."""
        for key in self._keys_by_query.pop(query, ()):
            self._remove(key)

    def clear(self) -> None:
        for key in list(self._entries):
            self._remove(key)

    def __len__(self) -> int:
        return len(self._entries)

    def _is_first_miss(self, key: bytes) -> bool:
        key_hash = hash(key)
        if key_hash in self._seen_once:
            self._seen_once.remove(key_hash)
            return False
        if len(self._seen_once) >= self._max_entries:
            self._seen_once.clear()
        self._seen_once.add(key_hash)
        return True

    def _link(self, key: bytes, entry: _Entry, queries: frozenset[AnyQuery]) -> None:
        for query in entry.queries - queries:
            self._unlink(key, query)
        for query in queries - entry.queries:
            self._keys_by_query.setdefault(query, set()).add(key)
        entry.queries = queries

    def _unlink(self, key: bytes, query: AnyQuery) -> None:
        keys = self._keys_by_query.get(query)
        if keys is not None:
            keys.discard(key)
            if not keys:
                del self._keys_by_query[query]

    def _remove(self, key: bytes) -> None:
        entry = self._entries.pop(key, None)
        if entry is None:
            return
        self.ready.pop(key, None)
        self.bytes -= len(key) + entry.size
        for query in entry.queries:
            self._unlink(key, query)

    def _enforce_limits(self) -> None:
        while len(self._entries) > self._max_entries or self.bytes > self._max_bytes:
            self._remove(next(iter(self._entries)))
