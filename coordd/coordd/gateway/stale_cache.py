"""A cache of remote results, so that failover works during a WAN partition.

Each query and token has one subscription, shared by all `stale` reads of it. A result reports how
stale it may be.

The cache is also saved in one bounded file, which serves after a restart until the remote side has
responded again. The file holds only hashes of tokens. While the link is up, a token sees only
results that the remote side has sent for it since the start.

All results share one byte quota. A token that exceeds its share evicts only its own entries, and
empty results evict no others.
"""

import asyncio
import contextlib
import hashlib
import time
from collections import OrderedDict
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from coordd.access.builtin import ANONYMOUS
from coordd.client.freshness import Freshness
from coordd.client.protocol.routing import cluster_of
from coordd.client.protocol.subscriptions import without_expiry
from coordd.errors import BusyError, ConflictError, CoorddError, InvalidError, NoLeaderError, NoPathError
from coordd.gateway.wan_link import NO_PATH, WanLink
from coordd.messages.acl_query import OwnToken
from coordd.messages.client import Read, ReadResult, View
from coordd.messages.codec import MAX_RESPONSE_BYTES
from coordd.messages.entry import UNREADABLE
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import (
    Health,
    KvGet,
    KvList,
    ListChecks,
    ListNodes,
    ListServices,
    ListSessions,
    ListTokens,
    NodeCatalog,
    Query,
    ServiceHealth,
)
from coordd.messages.value_count import FREE_BYTES, decoded_size
from coordd.processes.files import write_atomically
from coordd.quotas import Caller, OverShareError, Quota, Share
from coordd.services.query_selection import select_instances
from coordd.types import Index

MAX_BYTES = 32 * 1024 * 1024
_OVERHEAD_BYTES = 8 * 1024
_OF_TOKEN = Share(1 / 4, "with this token", binds_trusted=True)
_OF_EMPTY = Share(1 / 16, "without content", binds_trusted=True)
_UNUSED_S = 600.0
"""How long an unused result is kept. It does not expire during a partition."""
_FILE_TTL_S = 7 * 24 * 3600.0
"""How long a result stays in the file without an update."""
_NEW_FIELDS: dict[type, dict[str, object]] = {
    KvGet: {"with_expiry": False},
    KvList: {"since": 0, "with_scope": False, "with_expiring": False},
    ListChecks: {"servers": False, "node_meta": (), "without_services": False, "since": None},
    ListNodes: {"after": None, "node_meta": (), "since": None},
    ListServices: {"loopback": False},
    ListSessions: {"after": None, "only_index": False},
    ListTokens: {"after": None, "only_index": False},
    NodeCatalog: {"after": None, "brief_checks": False, "without_services": False},
    OwnToken: {"sso": False},
    ServiceHealth: {"tags": (), "node_meta": (), "without_checks": False, "since": None, "node": ""},
}
"""The query fields that earlier releases lack, with their defaults. Keys omit these defaults, so that the file
still serves after an upgrade or a rollback."""
_encoder = msgspec.msgpack.Encoder()
_health = msgspec.msgpack.Decoder(Health)


class Saved(msgspec.Struct, frozen=True, array_like=True):
    key: bytes
    value: bytes
    index: Index
    filtered: bool
    known_at: float
    """Unix time at which the result was last known to be current."""


_saved = msgspec.msgpack.Decoder(list[Saved])


class _Result(NamedTuple):
    value: bytes
    changed: Index
    filtered: bool


class _Entry:
    def __init__(self, key: bytes, token: str, query: Query) -> None:
        self.key = key
        self.token = "" if token == ANONYMOUS else token
        self.overhead = _OVERHEAD_BYTES + max(0, decoded_size(query) - FREE_BYTES)
        """Bytes that the subscription and its query take."""
        self.readers = 0
        self.charge: tuple[Caller, int] = (), 0
        """The quota that the result holds. An entry without any is dropped when its last reader
        leaves."""
        self.result: _Result | None = None
        self.known_at = 0.0
        """Unix time of a result loaded from the file; 0 once the remote side has responded."""
        self.freshness = Freshness()
        self.error: CoorddError | None = None
        self.changed = asyncio.Event()
        """Set when the result or the error changes, and then replaced by a new event."""
        self.used_at = time.monotonic()
        self.link: WanLink | None = None
        self.task: asyncio.Task[None] | None = None

    @property
    def age(self) -> float:
        """Return for how many seconds changes may be missing. A subscription can stall while the
        link is up, for example if its keys are in a Raft group that is unreachable."""
        if self.known_at:
            return time.time() - self.known_at
        stalled = self.freshness.age() if self.freshness.is_confirmed else 0.0
        return max(stalled, self.link.silence if self.link is not None else 0.0)

    def wake(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()


class StaleCache:
    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()
        """In LRU order: the most recently used entry is last."""
        self._loaded = {saved.key: saved for saved in _load(path)} if path is not None else {}
        self._is_dirty = False
        self._quota = Quota(MAX_BYTES, "bytes")

    async def read(
        self, link: WanLink, read: Read, token: str, budget: float, choice: PreparedQuery | None = None
    ) -> ReadResult:
        """Serve a `stale` read. With an index, block until the result changes. With `choice`,
        return only the instances that this prepared query selects. Raises: NoPathError if nothing
        recent enough is cached and there is no path; NoLeaderError if the result exceeds
        `max_stale_ms` although there is a path; ConflictError if the query must be forwarded
        instead; the remote side's error."""
        if isinstance(read.query, KvList) and read.query.since:  # read once, but it would grow and evict others
            raise ConflictError("the changes of a list are not cached")
        # Saved entries have these forms of a query as their keys, and must be found after an upgrade.
        query = without_expiry(read.query)
        if isinstance(query, ListChecks):
            query = replace(query, without_services=False)
        elif isinstance(query, ListNodes | ListSessions | ListTokens) and query.after == "":
            with contextlib.suppress(InvalidError):  # the list may exceed one response
                whole = await self._serve(link, replace(read, query=replace(query, after=None)), token, budget, choice)
                if len(cast(msgspec.Raw, whole.value)) <= MAX_RESPONSE_BYTES:  # a view from deltas has no limit
                    return whole
                read = replace(read, wait_ms=0)
        return await self._serve(link, replace(read, query=query), token, budget, choice)

    async def _serve(
        self, link: WanLink, read: Read, token: str, budget: float, choice: PreparedQuery | None
    ) -> ReadResult:
        entry = self._find(link, read.query, token)
        entry.readers += 1
        try:
            reply = _read_result(entry, await self._read(entry, link, read, budget), link, choice)
            if 0 < read.max_stale_ms < reply.age_ms:
                text = f"the result from {link.joined.name} may be older than {read.max_stale_ms} ms"
                raise NoLeaderError(text) if link.up else NoPathError(NO_PATH)
            return reply
        finally:
            entry.readers -= 1
            if not (entry.readers or entry.charge[1]):
                self._evict(entry)

    async def _read(self, entry: _Entry, link: WanLink, read: Read, budget: float) -> _Result:
        wait = read.wait_ms / 1000 if read.index else 0.0
        until = time.monotonic() + min(wait, 0.9 * budget)
        while True:
            if entry.error is not None:
                raise entry.error.with_traceback(None)
            changed = entry.changed
            if entry.result is None or entry.known_at:
                await link.settled(budget)
                if link.up:
                    with contextlib.suppress(NoPathError):  # the link went down meanwhile
                        await link.unless_down(asyncio.ensure_future(changed.wait()), has_effect=False)
                    continue
                if entry.result is None:
                    raise NoPathError(NO_PATH)
            left = until - time.monotonic()
            has_moved = cluster_of(entry.result.changed) != cluster_of(read.index)  # the index may have fallen
            if entry.result.changed > read.index or has_moved or left <= 0:
                return entry.result
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left):
                    await changed.wait()

    def tick(self) -> None:
        now = time.monotonic()
        for entry in list(self._entries.values()):
            if now - entry.used_at < _UNUSED_S:
                break
            if entry.link is not None and entry.link.up and not entry.readers:
                self._evict(entry)

    def save(self) -> None:
        """Write the file if the cache has changed."""
        if self._path is None or not self._is_dirty:
            return
        self._is_dirty = False
        oldest = time.time() - _FILE_TTL_S
        saved, remaining = list[Saved](), MAX_BYTES
        for record in (
            *filter(None, map(_as_saved, reversed(self._entries.values()))),
            *reversed(self._loaded.values()),
        ):
            remaining -= _OVERHEAD_BYTES + len(record.value)
            if record.known_at > oldest and remaining >= 0:
                saved.append(record)
        temporary = self._path.with_suffix(".new")
        with contextlib.suppress(OSError):  # on a full disk the cache stays in memory only
            write_atomically(self._path, _encoder.encode(saved[::-1]), temporary=temporary, sync=None)

    def detach(self, link: WanLink) -> None:
        """Cancel the subscriptions on this link. The next link to that datacenter reuses their
        results."""
        for entry in [entry for entry in self._entries.values() if entry.link is link]:
            if (saved := _as_saved(entry)) is not None and entry.error is None:
                self._loaded[entry.key] = saved
            self._evict(entry)

    def _find(self, link: WanLink, query: Query, token: str) -> _Entry:
        key = _key(link, query, token)
        entry = self._entries.get(key)
        if entry is None:
            entry = self._entries[key] = _Entry(key, token, query)
            if (old := self._loaded.pop(key, None)) is not None:
                entry.known_at = old.known_at
                self._store(entry, _Result(old.value, old.index, old.filtered), is_empty=False)
            entry.link = link
            entry.task = asyncio.get_running_loop().create_task(self._subscribe(entry, link, query, token))
        entry.used_at = time.monotonic()
        self._entries.move_to_end(key)
        return entry

    def _store(self, entry: _Entry, result: _Result, *, is_empty: bool) -> None:
        """Store a new result, and evict the least recently used entries to make it fit: the token's
        own, if it has reached its share. Small results with readers stay, since waiting requests
        have their own limit."""
        self._quota.release(*entry.charge)
        token, empty = (_OF_TOKEN, entry.token), (_OF_EMPTY, "")
        caller, size = (empty, token) if is_empty else (token,), entry.overhead + len(result.value)
        size = min(size, int(_OF_TOKEN.part * MAX_BYTES))
        entry.charge, entry.result = ((), 0), result
        while True:
            try:
                self._quota.acquire(caller, size, trusted=True)
                break
            except BusyError as error:
                over = error.party if isinstance(error, OverShareError) else None
                others = [
                    other for other in self._entries.values() if other.charge[1] and over in (None, *other.charge[0])
                ]
                unused = [other for other in others if not other.readers]
                if not others or (not unused and len(result.value) < _OVERHEAD_BYTES):
                    return
                self._evict((unused or others)[0])
        entry.charge = caller, size

    async def _subscribe(self, entry: _Entry, link: WanLink, query: Query, token: str) -> None:
        try:
            async with contextlib.aclosing(
                link.client.subscribe(query, token=token, freshness=entry.freshness)
            ) as views:
                async for view in views:
                    self._store(entry, _result(view), is_empty=not any(msgspec.structs.astuple(view.value)))
                    entry.known_at = 0.0
                    self._is_dirty = True
                    entry.wake()
        except CoorddError as error:
            entry.error = error
            self._evict(entry)

    def _evict(self, entry: _Entry) -> None:
        if self._entries.get(entry.key) is not entry:
            return
        del self._entries[entry.key]
        self._quota.release(*entry.charge)
        if entry.task is not None and entry.error is None:
            entry.task.cancel()
        entry.error = entry.error or NoPathError(NO_PATH)
        entry.wake()
        self._is_dirty = True


def _read_result(entry: _Entry, result: _Result, link: WanLink, choice: PreparedQuery | None) -> ReadResult:
    value: Any = msgspec.Raw(result.value)
    if choice is not None:
        value = Health(select_instances(choice, _health.decode(result.value)))
    age_ms = max(0, int(entry.age * 1000))
    return ReadResult(
        result.changed, value, age_ms=age_ms, known_leader=link.up and not age_ms, filtered=result.filtered
    )


def _as_saved(entry: _Entry) -> Saved | None:
    if entry.result is None:
        return None
    return Saved(entry.key, *entry.result, entry.known_at or time.time() - entry.age)


def _result(view: View) -> _Result:
    return _Result(_encoder.encode(view.value), view.changed or view.index, view.filtered)


def _key(link: WanLink, query: Query, token: str) -> bytes:
    fields = [query.__struct_config__.tag, *msgspec.structs.astuple(query)]
    for name, default in reversed(_NEW_FIELDS.get(type(query), {}).items()):
        if getattr(query, name) != default:
            break
        fields.pop()
    encoded = _encoder.encode([link.joined.name, link.joined.cluster_id, fields, token])
    return hashlib.sha256(encoded).digest()


def _load(path: Path) -> Iterable[Saved]:
    """Read the cache file. A missing or damaged file counts as empty."""
    try:
        content = path.read_bytes()
        return _saved.decode(content) if len(content) <= 2 * MAX_BYTES else []
    except (OSError, *UNREADABLE):
        return []
