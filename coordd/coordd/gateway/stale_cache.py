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
import os
import time
from collections import OrderedDict
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from coordd.access.builtin import ANONYMOUS
from coordd.errors import BusyError, CoorddError, NoPathError
from coordd.gateway.wan_link import NO_PATH, WanLink
from coordd.messages.client import Read, ReadResult, View
from coordd.messages.entry import UNREADABLE
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import Health, Query
from coordd.messages.value_count import FREE_BYTES, decoded_size
from coordd.quotas import Caller, OverShareError, Places, Share
from coordd.services.query_selection import chosen
from coordd.types import Index

MAX_BYTES = 32 * 1024 * 1024
_OVERHEAD_BYTES = 8 * 1024
_OF_TOKEN = Share(1 / 4, "with this token", binds_trusted=True)
_OF_EMPTY = Share(1 / 16, "without content", binds_trusted=True)
_UNUSED_SECONDS = 600.0
"""How long an unused result is kept. It does not expire during a partition."""
_KEPT_SECONDS = 7 * 24 * 3600.0
"""How long a result stays in the file without an update."""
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


class _Kept:
    def __init__(self, key: bytes, token: str, query: Query) -> None:
        self.key = key
        self.token = "" if token == ANONYMOUS else token
        self.overhead = _OVERHEAD_BYTES + max(0, decoded_size(query) - FREE_BYTES)
        """Bytes that the subscription and its query take."""
        self.readers = 0
        self.room: tuple[Caller, int] = (), 0
        """The quota that the result holds. An entry without any is dropped when its last reader
        leaves."""
        self.result: _Result | None = None
        self.known_at = 0.0
        """Unix time of a result loaded from the file; 0 once the remote side has responded."""
        self.error: CoorddError | None = None
        self.changed = asyncio.Event()
        """Set when the result or the error changes, and then replaced by a new event."""
        self.used_at = time.monotonic()
        self.line: WanLink | None = None
        self.task: asyncio.Task[None] | None = None

    def wake(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()


class StaleCache:
    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._kept: OrderedDict[bytes, _Kept] = OrderedDict()
        """In LRU order: the most recently used entry is last."""
        self._old = {saved.key: saved for saved in _load(path)} if path is not None else {}
        self._is_dirty = False
        self._places = Places(MAX_BYTES, "bytes")

    async def read(
        self, line: WanLink, read: Read, token: str, budget: float, choice: PreparedQuery | None = None
    ) -> ReadResult:
        """Serve a `stale` read. With an index, block until the result changes. With `choice`,
        return only the instances that this prepared query selects. Raises: NoPathError if nothing
        is cached and there is no path; the remote side's error."""
        entry = self._find(line, read.query, token)
        entry.readers += 1
        try:
            return _shown(entry, await self._read(entry, line, read, budget), line, choice)
        finally:
            entry.readers -= 1
            if not (entry.readers or entry.room[1]):
                self._end(entry)

    async def _read(self, kept: _Kept, line: WanLink, read: Read, budget: float) -> _Result:
        wait = read.wait_ms / 1000 if read.index else 0.0
        until = time.monotonic() + min(wait, 0.9 * budget)
        while True:
            if kept.error is not None:
                raise kept.error.with_traceback(None)
            changed = kept.changed
            if kept.result is None or kept.known_at:
                await line.settled(budget)
                if line.up:
                    with contextlib.suppress(NoPathError):  # the link went down meanwhile
                        await line.unless_cut(asyncio.ensure_future(changed.wait()), has_effect=False)
                    continue
                if kept.result is None:
                    raise NoPathError(NO_PATH)
            left = until - time.monotonic()
            if kept.result.changed > read.index or left <= 0:
                return kept.result
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left):
                    await changed.wait()

    def tick(self) -> None:
        now = time.monotonic()
        for entry in list(self._kept.values()):
            if now - entry.used_at < _UNUSED_SECONDS:
                break
            if entry.line is not None and entry.line.up:
                self._end(entry)

    def save(self) -> None:
        """Write the file if the cache has changed."""
        if self._path is None or not self._is_dirty:
            return
        self._is_dirty = False
        oldest = time.time() - _KEPT_SECONDS
        saved, remaining = list[Saved](), MAX_BYTES
        for record in (*filter(None, map(_as_saved, reversed(self._kept.values()))), *reversed(self._old.values())):
            remaining -= _OVERHEAD_BYTES + len(record.value)
            if record.known_at > oldest and remaining >= 0:
                saved.append(record)
        temporary = self._path.with_suffix(".new")
        with contextlib.suppress(OSError):  # on a full disk the cache stays in memory only
            with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                file.write(_encoder.encode(saved[::-1]))
            temporary.replace(self._path)

    def leave(self, line: WanLink) -> None:
        """Cancel the subscriptions on this link. The next link to that datacenter reuses their
        results."""
        for entry in [entry for entry in self._kept.values() if entry.line is line]:
            if (saved := _as_saved(entry)) is not None and entry.error is None:
                self._old[entry.key] = saved
            self._end(entry)

    def _find(self, line: WanLink, query: Query, token: str) -> _Kept:
        key = _key(line, query, token)
        entry = self._kept.get(key)
        if entry is None:
            entry = self._kept[key] = _Kept(key, token, query)
            if (old := self._old.pop(key, None)) is not None:
                entry.known_at = old.known_at
                self._keep(entry, _Result(old.value, old.index, old.filtered), is_empty=False)
            entry.line = line
            entry.task = asyncio.get_running_loop().create_task(self._follow(entry, line, query, token))
        entry.used_at = time.monotonic()
        self._kept.move_to_end(key)
        return entry

    def _keep(self, kept: _Kept, result: _Result, *, is_empty: bool) -> None:
        """Store a new result, and evict the least recently used entries to make it fit: the token's
        own, if it has reached its share. Small results with readers stay, since waiting requests
        have their own limit."""
        self._places.leave(*kept.room)
        token, empty = (_OF_TOKEN, kept.token), (_OF_EMPTY, "")
        caller, size = (empty, token) if is_empty else (token,), kept.overhead + len(result.value)
        size = min(size, int(_OF_TOKEN.part * MAX_BYTES))
        kept.room, kept.result = ((), 0), result
        while True:
            try:
                self._places.take(caller, size, trusted=True)
                break
            except BusyError as error:
                over = error.party if isinstance(error, OverShareError) else None
                others = [other for other in self._kept.values() if other.room[1] and over in (None, *other.room[0])]
                unused = [other for other in others if not other.readers]
                if not others or (not unused and len(result.value) < _OVERHEAD_BYTES):
                    return
                self._end((unused or others)[0])
        kept.room = caller, size

    async def _follow(self, kept: _Kept, line: WanLink, query: Query, token: str) -> None:
        try:
            async with contextlib.aclosing(line.client.subscribe(query, token=token)) as views:
                async for view in views:
                    self._keep(kept, _result(view), is_empty=not any(msgspec.structs.astuple(view.value)))
                    kept.known_at = 0.0
                    self._is_dirty = True
                    kept.wake()
        except CoorddError as error:
            kept.error = error
            self._end(kept)

    def _end(self, kept: _Kept) -> None:
        if self._kept.get(kept.key) is not kept:
            return
        del self._kept[kept.key]
        self._places.leave(*kept.room)
        if kept.task is not None and kept.error is None:
            kept.task.cancel()
        kept.error = kept.error or NoPathError(NO_PATH)
        kept.wake()
        self._is_dirty = True


def _shown(kept: _Kept, result: _Result, line: WanLink, choice: PreparedQuery | None) -> ReadResult:
    value: Any = msgspec.Raw(result.value)
    if choice is not None:
        value = Health(chosen(choice, _health.decode(result.value)))
    age = time.time() - kept.known_at if kept.known_at else line.silence
    return ReadResult(
        result.changed, value, age_ms=max(0, int(age * 1000)), known_leader=line.up, filtered=result.filtered
    )


def _as_saved(kept: _Kept) -> Saved | None:
    if kept.result is None:
        return None
    known_at = kept.known_at or time.time() - (kept.line.silence if kept.line is not None else 0.0)
    return Saved(kept.key, *kept.result, known_at)


def _result(view: View) -> _Result:
    return _Result(_encoder.encode(view.value), view.changed or view.index, view.filtered)


def _key(line: WanLink, query: Query, token: str) -> bytes:
    encoded = _encoder.encode([line.joined.name, line.joined.cluster_id, query, token])
    return hashlib.sha256(encoded).digest()


def _load(path: Path) -> Iterable[Saved]:
    """Read the cache file. A missing or damaged file counts as empty."""
    try:
        content = path.read_bytes()
        return _saved.decode(content) if len(content) <= 2 * MAX_BYTES else []
    except (OSError, *UNREADABLE):
        return []
