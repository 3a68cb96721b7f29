"""Reads large ranges from the cluster page by page, all at the revision of the first page.

A server returns about 1 MiB at a time (`Range.cut`). Each page has its own deadline.
"""

from collections.abc import AsyncGenerator, Callable, Iterable
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from coordd.client.request_types import expect
from coordd.messages.client import Consistency
from coordd.messages.keyspace import Attribute, KvPair, Range, ReadRange
from coordd.types import Index
from coordd_agent.access.budget import SLICE_BYTES
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.chunks import Chunk
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.keys import rest_of
from coordd_agent.etcd.responses import add_keys
from coordd_agent.views.result_size import pairs_size

_FIELDS = {"create": "create_index", "modify": "modify_index"}
_PAIR_BYTES = 200
"""Memory of a `KvPair` without its key and value."""


class Order(NamedTuple):
    """An order in which the agent itself sorts keys."""

    by: Attribute
    descending: bool = False
    limit: int = 0
    keys_only: bool = False

    def apply(self, pairs: list[KvPair]) -> list[KvPair]:
        """Sort the keys and apply the limit. Ties stay in key order."""
        ordered = sorted(pairs, key=attrgetter(_FIELDS.get(self.by, self.by)), reverse=self.descending)
        return ordered[: self.limit or None]


class Cursor(NamedTuple):
    """A position in a range that is ordered by key."""

    caller: Caller
    read: ReadRange
    """The whole range, with its revision."""
    consistency: Consistency = "default"
    last_key: str | None = None
    returned: int = 0
    """Number of keys up to and including `last_key`."""

    def after(self, page: Range) -> Cursor:
        if not page.pairs:  # other ranges of a transaction have filled the response
            return self
        return self._replace(last_key=page.pairs[-1].key, returned=self.returned + len(page.pairs))

    async def page(self) -> Range:
        """Read the page at this position. Only the first page has a `count`."""
        read = self.read
        if self.last_key is not None:
            key, end = rest_of(read.key, read.end or "", self.last_key, descending=read.descending)
            read = replace(read, key=key, end=end, skip=1, limit=read.limit - self.returned if read.limit else 0)
        self.caller.reset_deadline()
        return expect((await self.caller.read_kv(read, self.consistency)).result, Range)

    async def pages(self, page: Range) -> AsyncGenerator[Range]:
        """Yield `page`, which was read at this position, and all following pages."""
        cursor = self
        yield page
        while page.cut:
            cursor = cursor.after(page)
            page = await cursor.page()
            yield page

    async def chunk(self, page: Range, convert: Callable[[Range], Message], field: str) -> Chunk:
        """Return `page`, which was read at this position, and the following pages as chunks.
        `convert` puts a page's keys into `field`. Raises: BusyError."""
        caller, size = self.caller, pairs_size(page.pairs)
        budget = caller.cluster.budget
        refusable = page if field == "kvs" else None  # the keys of a deletion report a write
        if size <= SLICE_BYTES:
            await budget.acquire_for(refusable, size, caller.token)
            message = convert(page)
        else:
            async with budget.rendering(refusable, size, caller.token):
                message = convert(replace(page, pairs=()))
                await add_keys(caller, [(getattr(message, field), page.pairs)])
        return Chunk(message, partial(self.after(page)._read_chunk, convert, field) if page.cut else None)

    async def _read_chunk(self, convert: Callable[[Range], Message], field: str) -> Chunk:
        return await self.chunk(await self.page(), convert, field)


async def open_range(
    caller: Caller, read: ReadRange, consistency: Consistency = "default"
) -> tuple[Cursor, Range, Index]:
    """Return a cursor at the start of a range, the first page, and the cluster's current revision."""
    outcome = await caller.read_kv(read, consistency)
    if (page := expect(outcome.result, Range)).cut:
        read = replace(read, revision=read.revision or outcome.revision)
    return Cursor(caller, read, consistency), page, outcome.revision


async def collect(cursor: Cursor, first: Range, order: Order | None = None) -> Range:
    """Return a whole range in memory, from its first page. Raises: BusyError at the memory quota."""
    if order is None and not first.cut:
        return first
    read, held = cursor.read, cursor.caller.held
    if first.cut and read.by != "key":  # the cluster would sort all of it again for each page
        order = Order(read.by, read.descending, read.limit)
        cursor = cursor._replace(read=replace(read, by="key", descending=False, limit=0))
        first = await cursor.page()
    pairs, seen, more = list[KvPair](), 0, False
    async for page in cursor.pages(first):
        held.acquire(_size(page.pairs) if page.cut else 0)
        pairs += page.pairs
        seen, more = seen + len(page.pairs), page.more
        if order is not None and order.limit:
            pairs, untrimmed = order.apply(pairs), pairs
            held.release(_size(untrimmed) - _size(pairs))
    if order is None:
        return Range(tuple(pairs), first.count, more)
    pairs = order.apply(pairs)
    if order.keys_only:
        pairs = [replace(pair, value=b"") for pair in pairs]
    return Range(tuple(pairs), first.count, seen > len(pairs))


def _size(pairs: Iterable[KvPair]) -> int:
    return sum(_PAIR_BYTES + len(pair.key) + len(pair.value) for pair in pairs)
