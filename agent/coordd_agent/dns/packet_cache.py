"""A cache of encoded responses, keyed by the query's bytes. Both exclude the message id.

The server looks each query up in `ready` directly, and takes the next response from the entry's own
iterator, so that other questions don't affect whose turn it is (see `rotation.py`). On a miss,
`take` searches all entries; if that misses too, the answer is built and stored with `put`.

An answer with several instances gets a `Rotation` on its second query. The responses of a small
one are encoded at once, and those of a large one when their turn comes. If the cache has no room
for all of them, it keeps the last few (see `recent.py`). If it has no room for the rotation either,
each new response is built from the views, in random order.

The cache is bounded by entries and bytes, and evicts the oldest first. A negative answer is cached
only on its second query, so that a flood of random names can't evict useful answers.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from typing import NamedTuple

from coordd_agent.dns.recent import RecentResponses, TimeBudget
from coordd_agent.dns.rotation import OBJECT_BYTES, Rotation, in_rounds
from coordd_agent.views.remote import AnyQuery

MISS = repeat(b"")
_ONLY_TURN: Iterator[int] = repeat(0)
_MAX_EAGER_TURNS, _MAX_EAGER_BYTES = 16, 16 * 1024
"""The largest rotation whose responses are all encoded at once."""
_MAX_BUILT_TURNS = 128
"""The most responses that are kept if each is built from the views. Their cost grows with the square of this."""
_MAX_KEY_BYTES = 300
"""Longest cacheable query. Ordinary queries are shorter."""


class Miss(NamedTuple):
    """The response that the caller must build: number `turn` of `period`."""

    turn: int = 0
    period: int = 1
    repeated: bool = False
    """Whether the cache has seen the question before, and would take a rotation for it."""


_UNKNOWN = Miss()


class _Entry:
    """The responses to one question. `responses` is `MISS` until all of them are encoded, or else `recent`."""

    __slots__ = ("encoded", "period", "queries", "recent", "responses", "rotation", "round", "size", "turns")

    def __init__(self, period: int, round_length: int, random: Callable[[], float]) -> None:
        self.queries: frozenset[AnyQuery] = frozenset()
        self.period, self.round = period, round_length
        self.turns = _ONLY_TURN if period == 1 else in_rounds(range(period), period, round_length, random)
        self.encoded: dict[int, bytes] = {}
        self.responses: Iterator[bytes] = MISS
        self.rotation: Rotation | None = None
        self.recent: RecentResponses | None = None
        self.size = 0

    def keep(self, turn: int, message: bytes, random: Callable[[], float]) -> None:
        if self.recent is not None:
            self.recent.add(message)
            held = sum(map(len, self.recent.messages)) + len(self.recent.messages) * OBJECT_BYTES
            self.size = held + (self.rotation.size if self.rotation else 0)
            return
        if self.responses is not MISS or turn in self.encoded:
            return
        self.size += len(message) + OBJECT_BYTES
        if self.period == 1 and self.rotation is None:
            self.responses = repeat(message)
            return
        self.encoded[turn] = message
        if len(self.encoded) < self.period:
            return
        in_order = list(map(self.encoded.__getitem__, range(self.period)))
        self.responses = in_rounds(in_order, self.period, self.round, random)
        self.size -= self.rotation.size if self.rotation else 0
        self.encoded, self.rotation, self.turns = {}, None, _ONLY_TURN


class PacketCache:
    """Cached responses for one transport.

    Invariants: `ready` is a subset of `_entries`, and `_keys_by_query` lists each key under every
    catalog query that its response depends on.
    """

    def __init__(self, max_entries: int, max_bytes: int, random: Callable[[], float]) -> None:
        self.ready: dict[bytes, Iterator[bytes]] = {}
        self.bytes = 0
        self._entries: dict[bytes, _Entry] = {}
        self._keys_by_query: dict[AnyQuery, set[bytes]] = {}
        self._seen_once: set[int] = set()
        """Hashes of NXDOMAIN questions that were seen once and are not cached yet."""
        self._max_entries = max_entries
        self._max_bytes = max_bytes
        self._random = random
        self._budget = TimeBudget()

    def put(
        self,
        key: bytes,
        message: bytes,
        queries: Iterable[AnyQuery],
        turn: int = 0,
        period: int = 1,
        *,
        negative: bool = False,
        shuffled: bool = False,
        rotates: bool = True,
    ) -> None:
        """Cache `message` as one of the `period` responses to the question `key`, or with b"" only count its turns.

        The response depends on the views of `queries`. `negative` marks an NXDOMAIN response. See
        `DnsAnswer` for `shuffled` and `rotates`.
        """
        if not key or len(key) > _MAX_KEY_BYTES or len(key) + len(message) + OBJECT_BYTES > self._max_bytes:
            return
        entry = self._entries.get(key)
        if entry is None and negative and self._is_first_miss(key):
            return
        if entry is None or entry.period != period:
            if entry is not None and period == 1 and (shuffled or not message):
                return  # the query has waited for a view, and another one has stored a rotation meanwhile
            entry = self._add(key, period, period)
            is_large = period > _MAX_BUILT_TURNS or period * len(message) > self._max_bytes // 4
            if message and ((period > 1 and is_large) or (shuffled and not rotates)):
                self._keep_only_recent(entry)
        elif entry.recent is not None and not message:
            entry = self._add(key, period, period)  # the turns that can be reused would get more than their share
        self._link(key, entry, queries)
        if message and (not shuffled or entry.recent is not None):
            self._keep(key, entry, turn % period, message)
        self._enforce_limits()

    def put_rotation(self, key: bytes, rotation: Rotation, response_bytes: int, queries: Iterable[AnyQuery]) -> None:
        """Replace the entry of `key`, if it has one, with a rotation whose responses have about `response_bytes`."""
        if key not in self._entries:
            return
        # A large service takes at most half of the free space, so that it does not evict others.
        room = (self._max_bytes - self.bytes) // 2
        total = rotation.period * (response_bytes + OBJECT_BYTES)
        fits = rotation.size + total <= room and total <= self._max_bytes // 4
        is_eager = total <= _MAX_EAGER_BYTES and (rotation.period <= _MAX_EAGER_TURNS or not fits)
        if is_eager or rotation.size <= room:
            entry = self._add(key, rotation.period, rotation.round)
            entry.rotation, entry.size = rotation, rotation.size
            self.bytes += entry.size
        else:
            entry = self._add(key, 1, 1)
        self._link(key, entry, queries)
        if is_eager:
            for turn in range(rotation.period):
                self._keep(key, entry, turn, rotation.encode(turn))
        elif not fits:
            self._keep_only_recent(entry)
        self._enforce_limits()

    def take(self, key: bytes) -> bytes | Miss:
        """Return the response whose turn it is, and add the entry to `ready`."""
        entry = self._entries.get(key)
        if entry is None:
            return _UNKNOWN
        self.ready[key] = entry.responses
        recent = entry.recent
        if not (recent and recent.is_due) and (message := next(entry.responses)):
            return message
        if recent is not None:
            recent.begin()
        turn = next(entry.turns)
        if entry.rotation is None:
            return entry.encoded.get(turn) or Miss(turn, entry.period, repeated=recent is None)
        message = entry.rotation.encode(turn)
        self._keep(key, entry, turn, message)
        self._enforce_limits()
        return message

    def take_used(self) -> set[AnyQuery]:
        """Return the catalog queries that the responses in `ready` depend on, and clear `ready`."""
        used = {query for key in self.ready for query in self._entries[key].queries}
        self.ready.clear()
        return used

    def invalidate(self, query: AnyQuery) -> None:
        """Invalidate all answers that were built from the view of `query`."""
        for key in self._keys_by_query.pop(query, ()):
            self.remove(key)

    def clear(self) -> None:
        for key in list(self._entries):
            self.remove(key)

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

    def _add(self, key: bytes, period: int, round_length: int) -> _Entry:
        self.remove(key)
        entry = self._entries[key] = _Entry(period, round_length, self._random)
        self.bytes += len(key)
        return entry

    def _keep_only_recent(self, entry: _Entry) -> None:
        entry.responses = entry.recent = RecentResponses(self._budget, self._random)

    def _keep(self, key: bytes, entry: _Entry, turn: int, message: bytes) -> None:
        self.bytes -= entry.size
        entry.keep(turn, message, self._random)
        self.bytes += entry.size
        self.ready[key] = entry.responses

    def _link(self, key: bytes, entry: _Entry, queries: Iterable[AnyQuery]) -> None:
        if added := frozenset(queries) - entry.queries:
            for query in added:
                self._keys_by_query.setdefault(query, set()).add(key)
            entry.queries |= added

    def _unlink(self, key: bytes, query: AnyQuery) -> None:
        keys = self._keys_by_query.get(query)
        if keys is not None:
            keys.discard(key)
            if not keys:
                del self._keys_by_query[query]

    def remove(self, key: bytes) -> None:
        entry = self._entries.pop(key, None)
        if entry is None:
            return
        self.ready.pop(key, None)
        self.bytes -= len(key) + entry.size
        for query in entry.queries:
            self._unlink(key, query)

    def _enforce_limits(self) -> None:
        while len(self._entries) > self._max_entries or self.bytes > self._max_bytes:
            self.remove(next(iter(self._entries)))
