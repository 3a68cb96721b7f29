"""Replicas of the key prefixes that this agent's clients read often.

A read waits for the next sync of the replica's feed (`feeds.py`), which is sent after the read
arrived, and is then answered from memory. So it is linearizable, and authorized by the leader. A
replica belongs to one token. Whatever a replica can't answer goes to the servers.

**Loading.** The feed starts first. Pages are then read while writes arrive, and fill in only the
keys that no write has touched. A page may be newer than the feed, but the sync of any later read
makes up for that. Each page must be earned by `READS_PER_PAGE` reads, so that loading costs the
servers no more than the reads that it replaces.

**Eviction.** A replica is dropped if it is too large, rarely read, or written far more than read.
Keys in Raft groups have no replica, because reads there must wait for write intents.
"""

import asyncio
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Sequence

from coordd.client.protocol.routing import cluster_of
from coordd.errors import CoorddError
from coordd.messages.client import Read, ReadResult, ReplyBody
from coordd.messages.key_bytes import behind, bytes_of, is_own_text, ordered_part, text_of
from coordd.messages.keyspace import KeyChange, KvPair
from coordd.messages.query import Keys, KvGet, KvList, KvPairs, Query
from coordd.types import Index
from coordd_agent.cluster_client import StreamClient
from coordd_agent.runtime.future import Future
from coordd_agent.views.feeds import Feed, Feeds, KeyRange, Refusals

MAX_BYTES, MAX_REPLICA_BYTES = 64 << 20, 32 << 20
"""Memory for all replicas, and for one."""
MAX_REPLICAS = 64
READS_PER_PAGE = 32
SWEEP_S = 10.0
MIN_READS, MAX_WRITES_PER_READ = 8, 8
"""What a replica needs between two sweeps to be kept."""
UNSUITABLE_S = 300.0
"""How long a prefix is not replicated after it has proved too large or too busy."""
_PAGE_S = 7.0
_ENTRY_BYTES = 512
"""Memory of an entry without its key and value."""
_MAX_CANDIDATES, _MAX_NAME_LENGTH = 1024, 1024


class Replica:
    """All keys with one prefix. Its content is valid only when `sync` has just
    succeeded, and `is_ready` still holds."""

    def __init__(self, owner: Replicas, feed: Feed, prefix: str) -> None:
        self.feed, self.prefix = feed, prefix
        self.first = prefix.encode()
        self.end = behind(self.first)
        self.pairs: dict[bytes, KvPair] = {}
        self.keys: list[bytes] = []
        """The keys of `pairs`, sorted."""
        self.encoded: list[bytes] = []
        """The entry of each of `keys` in the encoding of etcd's API, which fills this cache, or b"".
        A write clears its entry."""
        self.index: Index = 0
        """The index of the last change to the prefix."""
        self.size = self.reads = self.writes = 0
        self.is_ready = False
        self._owner = owner
        self._cursor = ""
        self._credit = READS_PER_PAGE
        self._is_reading = False
        self._deleted: set[bytes] = set()
        """Keys that were deleted during loading, which an older page must not bring back."""
        feed.add(self, KeyRange.of_prefix(prefix))

    def sync(self) -> Future[bool]:
        """Obtain the read index for a read that has just arrived (`Feed.sync`)."""
        return self.feed.sync()

    def changed(self, changes: Sequence[KeyChange]) -> None:
        self.writes += len(changes)
        for change in changes:
            if not is_own_text(change.pair.key):
                self._owner.drop(self, UNSUITABLE_S)
                return
            key = bytes_of(change.pair.key)
            if change.deleted:
                self._delete(key)
            else:
                self._put(key, change.pair)
            self.index = max(self.index, change.pair.modify_index)
        self._owner.enforce_limits(self)

    def feed_closed(self) -> None:
        self._owner.drop(self)

    def _put(self, key: bytes, pair: KvPair) -> None:
        position = bisect_left(self.keys, key)
        if (old := self.pairs.get(key)) is None:
            self.keys.insert(position, key)
            self.encoded.insert(position, b"")
        else:
            self.size -= _size(old)
            self.encoded[position] = b""
        self.pairs[key] = pair
        self.size += _size(pair)

    def _delete(self, key: bytes) -> None:
        if (old := self.pairs.pop(key, None)) is not None:
            position = bisect_left(self.keys, key)
            del self.keys[position], self.encoded[position]
            self.size -= _size(old)
        if not self.is_ready and key not in self._deleted:
            self._deleted.add(key)
            self.size += _ENTRY_BYTES + len(key)

    def load_more(self, cluster: StreamClient) -> None:
        """Count a read that has gone to the servers, and read the next page if it is earned."""
        self._credit += 1
        if self._is_reading or self._credit < READS_PER_PAGE or not self.feed.is_healthy:
            return
        self._credit, self._is_reading = 0, True
        try:
            read = Read(KvList(self.prefix, after=self._cursor))
            cluster.post(read, self._on_page, token=self.feed.token, timeout=_PAGE_S)
        except CoorddError as error:
            self._on_page(error)

    def _on_page(self, reply: ReplyBody | CoorddError) -> None:
        self._is_reading = False
        if (
            not self._owner.has(self)
            or not isinstance(reply, ReadResult)
            or not isinstance(page := reply.value, KvPairs)
        ):
            return
        if reply.filtered or cluster_of(reply.index) or not all(is_own_text(pair.key) for pair in page.pairs):
            self._owner.drop(self, UNSUITABLE_S)
            return
        for pair in page.pairs:
            if (key := bytes_of(pair.key)) not in self.pairs and key not in self._deleted:
                self._put(key, pair)
        self.index, self._cursor = max(self.index, reply.index), page.next
        if not page.next:
            self.size -= sum(_ENTRY_BYTES + len(key) for key in self._deleted)
            self.is_ready, self._deleted = True, set()
        self._owner.enforce_limits(self)

    def result(self, query: KvGet | KvList) -> ReadResult | None:
        """Return a server's result for the query. Return None for a missing key, whose index
        only the servers know."""
        state = self.feed.state
        assert state is not None
        if isinstance(query, KvGet):
            pair = self.pairs.get(bytes_of(query.key))
            if pair is None or pair.key != query.key:
                return None
            return ReadResult(max(pair.modify_index, state.restored), KvPairs((pair,)))
        pairs = sorted(map(self.pairs.__getitem__, self.keys), key=lambda pair: pair.key)  # binary keys sort last
        value = Keys(tuple(pair.key for pair in pairs)) if query.keys_only else KvPairs(tuple(pairs))
        return ReadResult(max(self.index, state.topic_floor), value)


def _size(pair: KvPair) -> int:
    """Return the memory of an entry, including its encoded form."""
    return _ENTRY_BYTES + 3 * len(pair.key) + 2 * len(pair.value)


class Replicas:
    """All replicas of an agent. It has no timer and no subscription until keys are read."""

    def __init__(self, cluster: StreamClient) -> None:
        self.feeds = Feeds(cluster)
        self.hits = 0
        """How many reads were answered from a replica."""
        self._cluster = cluster
        self._by_token: dict[str, dict[str, Replica]] = {}
        self._all: set[Replica] = set()
        self._misses: Counter[tuple[str, str]] = Counter()
        """The reads since the last sweep, by token and prefix."""
        self._unsuitable = Refusals()
        self._is_sweep_due = False

    @property
    def size(self) -> int:
        return sum(replica.size for replica in self._all)

    def has(self, replica: Replica) -> bool:
        return replica in self._all

    def find(self, token: str, key: bytes, end: bytes | None = None, *, counts: bool = True) -> Replica | None:
        """Return a ready replica with a key or a range, whose `end` is b"" if it has none.
        Otherwise return None, and if the read `counts`, count it towards a replica of its directory."""
        if (replicas := self._by_token.get(token)) is not None:
            for replica in replicas.values():
                if (
                    replica.is_ready
                    and key.startswith(replica.first)
                    and (end is None or not replica.end or b"" < end <= replica.end)
                ):
                    replica.reads += 1
                    return replica if replica.feed.is_healthy else None
        if counts and len(key) <= _MAX_NAME_LENGTH:
            self._missed(token, _directory(key, end))
        return None

    def read(
        self, query: Query, token: str, then: Callable[[ReadResult | None], None], *, is_alone: bool = False
    ) -> bool:
        """Start a linearizable read, and return whether a replica has taken it. If so, `then` gets
        the result, or None if the servers must be asked after all. A read of one key that `is_alone`
        loads no replica, because a sync that it shares with no other read saves nothing."""
        if type(query) is KvGet and not query.with_expiry:
            replica = self.find(token, key := bytes_of(query.key), counts=not is_alone)
            if replica is None or key not in replica.pairs:
                return False
        elif type(query) is KvList and query == KvList(query.prefix, query.keys_only):
            # Only a replica of exactly this prefix knows the index of the list.
            replica = self._by_token.get(token, {}).get(query.prefix)
            if replica is None or not replica.is_ready or not replica.feed.is_healthy:
                if query.prefix == ordered_part(query.prefix[:_MAX_NAME_LENGTH]):
                    self._missed(token, query.prefix)
                return False
            replica.reads += 1
        else:
            return False

        def synced(succeeded: bool) -> None:
            result = replica.result(query) if succeeded and replica.is_ready else None
            self.hits += result is not None
            then(result)

        replica.sync().then(synced)
        return True

    def _missed(self, token: str, prefix: str) -> None:
        name = token, prefix
        if (replica := self._by_token.get(token, {}).get(prefix)) is not None:
            replica.reads += 1
            if replica.feed.group:
                self.drop(replica, UNSUITABLE_S)
            elif not replica.is_ready:
                replica.load_more(self._cluster)
            return
        if len(token) > _MAX_NAME_LENGTH or name in self._unsuitable:
            return
        if len(self._misses) >= _MAX_CANDIDATES and name not in self._misses:
            self._misses.clear()
        self._misses[name] += 1
        self._schedule_sweep()
        if self._misses[name] >= READS_PER_PAGE and len(self._all) < MAX_REPLICAS:
            del self._misses[name]
            if (feed := self.feeds.open(token, KeyRange.of_prefix(prefix))) is not None:
                replica = self._by_token.setdefault(token, {})[prefix] = Replica(self, feed, prefix)
                replica.reads = READS_PER_PAGE
                self._all.add(replica)

    def enforce_limits(self, grown: Replica) -> None:
        if grown.size > MAX_REPLICA_BYTES or self.size > MAX_BYTES:
            self.drop(grown, UNSUITABLE_S)

    def drop(self, replica: Replica, unsuitable_s: float = 0.0) -> None:
        """Drop a replica, and do not replicate its prefix for `unsuitable_s`."""
        if replica not in self._all:
            return
        token = replica.feed.token
        self._all.remove(replica)
        del self._by_token[token][replica.prefix]
        if not self._by_token[token]:
            del self._by_token[token]
        if unsuitable_s:
            self._unsuitable.add((token, replica.prefix), unsuitable_s)
        replica.is_ready = False
        replica.feed.remove(replica)

    def _schedule_sweep(self) -> None:
        if not self._is_sweep_due:
            self._is_sweep_due = True
            asyncio.get_running_loop().call_later(SWEEP_S, self.sweep)

    def sweep(self) -> None:
        """Drop the replicas that have not paid off since the last sweep."""
        self._is_sweep_due = False
        self._misses.clear()
        for replica in list(self._all):
            if replica.reads < MIN_READS:
                self.drop(replica)
            elif replica.writes > MAX_WRITES_PER_READ * replica.reads:
                self.drop(replica, UNSUITABLE_S)
            replica.reads = replica.writes = 0
        if self._all:
            self._schedule_sweep()


def _directory(key: bytes, end: bytes | None) -> str:
    """Return the prefix to replicate for a read: the innermost directory that has all its keys. A
    key outside of any directory belongs to the empty prefix, and a prefix range to its own."""
    prefix = ordered_part(text_of(key))
    if end != behind(prefix.encode()):
        prefix = prefix[: prefix.rfind("/") + 1]
    while prefix and end is not None and not b"" < end <= behind(prefix.encode()):
        prefix = prefix[: prefix.rfind("/", 0, -1) + 1]
    return prefix
