"""The etcd workload of Kubernetes' API server, checked against a model: python -m tests.compat.clients.kubernetes
SECONDS

Writers create, update and delete objects with transactions on the mod revision, and attach events to leases.
Meanwhile 10,000 objects are listed in pages at one revision, 200 watches run, and two competing compactors compact
the history. At the end, each key's writes must form one chain, each list must equal the state at its revision, and
each watch must have seen each change once, in order, with the previous value.
"""

import asyncio
import itertools
import random
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any, NamedTuple

import grpc

from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.protocol import value_of
from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import suite_environment
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S

__all__ = ["run"]

SECONDS, COMPACTION_S = 15.0, 300.0

KINDS = tuple(b"/registry/kind-%02d/" % number for number in range(20))
OBJECTS = tuple(b"%s%05d" % (KINDS[number % len(KINDS)], number) for number in range(10_000))
ALL, EVENTS = b"/registry/kind-", b"/registry/events/"
PAGE, BATCH = 500, 100
WATCHES, STREAMS, WRITERS = 200, 4, 8
EVENT_S = 15
_MOD, _VERSION, _DELETE = value_of("CompareTarget", "MOD"), value_of("CompareTarget", "VERSION"), 1


class Change(NamedTuple):
    revision: int
    key: bytes
    value: bytes
    """Empty for a deletion."""
    before: int
    """The key's previous mod revision, or 0 if it did not exist."""


class Seen(NamedTuple):
    revision: int
    key: bytes
    value: bytes
    previous: bytes


class Store:
    """A client of an agent's etcd API that records all acknowledged writes."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self.changes: list[Change] = []
        self.acknowledged: dict[int, float] = {}
        self.lists: list[tuple[int, dict[bytes, tuple[int, bytes]]]] = []
        self.compacted = 0

    def method(self, name: str, response: str, kind: str = "unary_unary") -> Callable[..., Any]:
        made = getattr(self._channel, kind)(
            f"/etcdserverpb.{name}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=wire.message_class(response).FromString,
        )
        return made

    async def txn(self, compare: Any, *operations: Any, otherwise: bytes = b"") -> Any:
        failure = [wire.RequestOp(request_range=wire.RangeRequest(key=otherwise))] if otherwise else []
        request = wire.TxnRequest(compare=[compare], success=operations, failure=failure)
        return await self.method("KV/Txn", "TxnResponse")(request, timeout=TIMEOUT_S)

    async def change(self, key: bytes, before: int, value: bytes, lease: int = 0) -> tuple[bool, int]:
        """Write if the key's mod revision is still `before`. Return whether it was, and the current mod revision."""
        put = wire.RequestOp(request_put=wire.PutRequest(key=key, value=value, lease=lease))
        delete = wire.RequestOp(request_delete_range=wire.DeleteRangeRequest(key=key))
        unchanged = wire.Compare(key=key, target=_MOD, mod_revision=before)
        reply = await self.txn(unchanged, put if value else delete, otherwise=key)
        if reply.succeeded:
            self.note(reply.header.revision, Change(reply.header.revision, key, value, before))
            return True, reply.header.revision if value else 0
        pairs = reply.responses[0].response_range.kvs
        current = pairs[0].mod_revision if pairs else 0
        assert current != before, f"refused, though {key!r} has revision {before}"
        return False, current

    def note(self, revision: int, *changes: Change) -> None:
        self.changes += changes
        self.acknowledged[revision] = time.monotonic()


class Watch:
    def __init__(self, prefix: bytes, start: int) -> None:
        self.prefix, self.start = prefix, start
        self.seen: list[Seen] = []
        self.latest_s = self.begun = 0.0
        self.created = asyncio.Event()

    def begin(self) -> None:
        self.begun = time.monotonic()
        self.created.set()

    def take(self, event: Any, acknowledged: dict[int, float]) -> None:
        now, pair = time.monotonic(), event.kv
        value = b"" if event.type == _DELETE else pair.value
        self.seen.append(Seen(pair.mod_revision, pair.key, value, event.prev_kv.value))
        self.latest_s = max(self.latest_s, now - max(self.begun, acknowledged.get(pair.mod_revision, now)))


# --- the workload
# -------------------------------------------------------------------------------------------------------


async def _wait_for_history(store: Store) -> None:
    """Wait until the agent has enabled the watch history. Until then it is unavailable, like etcd without a leader."""
    until = time.monotonic() + TIMEOUT_S
    while True:
        try:
            await store.method("KV/Put", "PutResponse")(wire.PutRequest(key=b"begun"), timeout=TIMEOUT_S)
            return
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE or time.monotonic() > until:
                raise
        await asyncio.sleep(0.1)


async def _fill(store: Store) -> int:
    """Create all objects, and return the last revision."""
    revision = 0
    for start in range(0, len(OBJECTS), BATCH):
        keys = OBJECTS[start : start + BATCH]
        puts = [wire.RequestOp(request_put=wire.PutRequest(key=key, value=key)) for key in keys]
        reply = await store.txn(wire.Compare(key=keys[0], target=_MOD), *puts)
        revision = reply.header.revision
        store.note(revision, *(Change(revision, key, key, 0) for key in keys))
    return revision


async def _write(store: Store, until: float, rng: random.Random) -> None:
    """Write random objects. Half of the writes go to 20 contended ones."""
    known: dict[bytes, int] = {}
    while time.monotonic() < until:
        key, done = rng.choice(OBJECTS[: rng.choice((20, len(OBJECTS)))]), False
        while not done:
            before = known.get(key, 0)
            value = b"" if before and rng.random() < 0.2 else b"%d" % rng.getrandbits(64)
            done, known[key] = await store.change(key, before, value)


async def _hold_events(store: Store, until: float) -> None:
    numbers = itertools.count()
    while time.monotonic() < until:
        granted = await store.method("Lease/LeaseGrant", "LeaseGrantResponse")(wire.LeaseGrantRequest(TTL=EVENT_S))
        for number in itertools.islice(numbers, 10):
            await store.change(b"%s%d" % (EVENTS, number), 0, b"happened", granted.ID)
        await asyncio.sleep(1)


async def _list(store: Store, until: float, pause_s: float) -> None:
    """List all objects repeatedly. A list whose revision is compacted meanwhile is dropped."""
    while time.monotonic() < until:
        try:
            store.lists.append(await _pages(store))
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.OUT_OF_RANGE:
                raise
        await asyncio.sleep(pause_s)


async def _pages(store: Store) -> tuple[int, dict[bytes, tuple[int, bytes]]]:
    begin, revision, more = ALL, 0, True
    objects: dict[bytes, tuple[int, bytes]] = {}
    while more:
        request = wire.RangeRequest(key=begin, range_end=_end(ALL), limit=PAGE, revision=revision)
        reply = await store.method("KV/Range", "RangeResponse")(request, timeout=TIMEOUT_S)
        revision, more = revision or reply.header.revision, reply.more
        objects |= {pair.key: (pair.mod_revision, pair.value) for pair in reply.kvs}
        begin = reply.kvs[-1].key + b"\0"
    return revision, objects


async def _compact(store: Store, watches: list[Watch], until: float, every_s: float) -> None:
    """Compete to compact up to the revision of the previous round. Start once all watches exist, so that none misses events."""
    await asyncio.gather(*(watch.created.wait() for watch in watches))
    key, version, revision = b"compact_rev_key", 0, 0
    while time.monotonic() + every_s < until or not store.compacted:
        await asyncio.sleep(every_s)
        put = wire.RequestOp(request_put=wire.PutRequest(key=key, value=b"%d" % revision))
        reply = await store.txn(wire.Compare(key=key, target=_VERSION, version=version), put, otherwise=key)
        version = version + 1 if reply.succeeded else reply.responses[0].response_range.kvs[0].version
        if reply.succeeded and revision:
            request = wire.CompactionRequest(revision=revision)
            await store.method("KV/Compact", "CompactionResponse")(request, timeout=TIMEOUT_S)
            store.compacted += 1
        revision = reply.header.revision


async def _follow(store: Store, watches: list[Watch], after_s: float) -> None:
    await asyncio.sleep(after_s)

    async def requests() -> AsyncIterator[Any]:
        for watch in watches:
            wanted = {
                "key": watch.prefix,
                "range_end": _end(watch.prefix),
                "start_revision": watch.start,
                "prev_kv": True,
            }
            yield wire.WatchRequest(create_request=wire.WatchCreateRequest(**wanted))
        await asyncio.Event().wait()

    coming, known = iter(watches), dict[int, Watch]()
    async for reply in store.method("Watch/Watch", "WatchResponse", "stream_stream")(requests()):
        assert not reply.canceled, reply
        if reply.created:
            known[reply.watch_id] = next(coming)
            known[reply.watch_id].begin()
        for event in reply.events:
            known[reply.watch_id].take(event, store.acknowledged)


# --- the checks
# ---------------------------------------------------------------------------------------------------------


def _expected(
    changes: Iterable[Change], lists: list[tuple[int, dict[bytes, tuple[int, bytes]]]]
) -> dict[bytes, list[Seen]]:
    """Return the expected events of each prefix, and check the writes and lists along the way."""
    state: dict[bytes, tuple[int, bytes]] = {}
    events: dict[bytes, list[Seen]] = defaultdict(list)
    waiting = sorted(lists, key=lambda listing: listing[0], reverse=True)

    def check_lists(before: float) -> None:
        while waiting and waiting[-1][0] < before:
            revision, listed = waiting.pop()
            expected = {key: held for key, held in state.items() if key.startswith(ALL)}
            wrong = dict(sorted(listed.items() ^ expected.items())[:5])
            assert not wrong, f"the list at revision {revision} differs: {wrong}"

    for change in sorted(changes):
        check_lists(change.revision)
        modified, value = state.pop(change.key, (0, b""))
        assert modified == change.before, f"{change} was made, though the key had revision {modified}"
        if change.value:
            state[change.key] = change.revision, change.value
        events[change.key[: change.key.rindex(b"/") + 1]].append(Seen(*change[:3], value))
    check_lists(float("inf"))
    return events


def _expired(watch: Watch, changes: list[Change]) -> list[Change]:
    """Return the deletions by lease expiry, which only watches report."""
    made = {change.key: change.revision for change in changes if change.key.startswith(EVENTS)}
    return [Change(event.revision, event.key, b"", made[event.key]) for event in watch.seen if not event.value]


async def _settled(store: Store, watches: list[Watch], tasks: list[asyncio.Task[None]]) -> None:
    """Wait until each watch has received all events, and compare them with the model."""
    event_watch = next(watch for watch in watches if watch.prefix == EVENTS)
    held = sum(change.key.startswith(EVENTS) for change in store.changes)
    until = time.monotonic() + TIMEOUT_S
    while len(event_watch.seen) < 2 * held and time.monotonic() < until:  # noqa: ASYNC110  each event would set it
        await asyncio.sleep(0.1)
    expected = _expected(store.changes + _expired(event_watch, store.changes), store.lists)
    for watch in watches:
        wanted = [event for event in expected[watch.prefix] if event.revision >= watch.start]
        while len(watch.seen) < len(wanted) and time.monotonic() < until:
            assert not any(task.done() for task in tasks), "a stream has ended"
            await asyncio.sleep(0.1)
        revisions = [event.revision for event in watch.seen]
        assert revisions == sorted(revisions), f"{watch.prefix!r}: not in order"
        assert sorted(watch.seen) == wanted, f"{watch.prefix!r}: {sorted(set(watch.seen) ^ set(wanted))[:5]}"
    assert len(expected[EVENTS]) == 2 * held, "an event was not deleted with its lease"


async def _work(port: int, seconds: float) -> None:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        store = Store(channel)
        await _wait_for_history(store)
        start = await _fill(store) + 1
        prefixes = itertools.cycle((*KINDS, EVENTS))
        watches = [Watch(next(prefixes), start) for _ in range(WATCHES)]
        # Half of the streams start late, so that they have to catch up.
        streams = [
            asyncio.create_task(_follow(store, watches[number::STREAMS], after_s=number % 2))
            for number in range(STREAMS)
        ]
        until, every_s = time.monotonic() + seconds, min(COMPACTION_S, seconds / 4)
        await asyncio.gather(
            *(_write(store, until, random.Random(number)) for number in range(WRITERS)),
            *(_compact(store, watches, until, every_s) for _ in range(2)),
            _hold_events(store, until),
            _list(store, until, pause_s=seconds / 60),
        )
        await _settled(store, watches, streams)
        for stream in streams:
            stream.cancel()
        seen = sum(len(watch.seen) for watch in watches)
        assert min(len(store.lists), store.compacted, seen) > 0
        print(
            f"{len(store.changes)} changes, {len(store.lists)} lists, {store.compacted} compactions, {seen} events, the latest"
            f" {max(watch.latest_s for watch in watches):.2f} s after its write"
        )


def _end(prefix: bytes) -> bytes:
    return prefix[:-1] + bytes([prefix[-1] + 1])


def run(seconds: float = SECONDS) -> bool:
    (port,) = own_ports(1)
    with Dev("--etcd-port", str(port), environment=suite_environment()):
        asyncio.run(_work(port, seconds))
    return True


if __name__ == "__main__":
    run(float(sys.argv[1]))
