"""What Kubernetes' API server does with its etcd, judged against a model: python -m tests.compat.clients.kubernetes SECONDS

Writers create, change and delete objects by transactions on the modify revision, and hold events by leases. Beside them 10,000
objects are listed in pages at one revision, 200 watches follow from a revision on, and two competitors compact the history. In
the end the writes must be one chain for each key, each list must be what the writes up to its revision leave, and each watch must
have seen each change once, in order, with the value before.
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
from tests.support.dev_ports import dev_ports
from tests.support.ports import own_ports

__all__ = ["run"]

SECONDS, COMPACTION_S = 15.0, 300.0
PATIENCE_S = 60.0
KINDS = tuple(b"/registry/kind-%02d/" % number for number in range(20))
OBJECTS = tuple(b"%s%05d" % (KINDS[number % len(KINDS)], number) for number in range(10_000))
ALL, EVENTS = b"/registry/kind-", b"/registry/events/"
PAGE, AT_ONCE = 500, 100
WATCHES, STREAMS, WRITERS = 200, 4, 8
EVENT_S = 15
_MOD, _VERSION, _DELETE = value_of("CompareTarget", "MOD"), value_of("CompareTarget", "VERSION"), 1


class Change(NamedTuple):
    revision: int
    key: bytes
    value: bytes
    """b"": deleted."""
    before: int
    """Modify revision of what was there; 0: nothing."""


class Seen(NamedTuple):
    revision: int
    key: bytes
    value: bytes
    previous: bytes


class Store:
    """An agent's API, and all writes that it has acknowledged."""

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
        return made  # type: ignore[no-any-return]

    async def choose(self, compare: Any, *operations: Any, otherwise: bytes = b"") -> Any:
        failure = [wire.RequestOp(request_range=wire.RangeRequest(key=otherwise))] if otherwise else []
        request = wire.TxnRequest(compare=[compare], success=operations, failure=failure)
        return await self.method("KV/Txn", "TxnResponse")(request, timeout=PATIENCE_S)

    async def change(self, key: bytes, before: int, value: bytes, lease: int = 0) -> tuple[bool, int]:
        """If the key's modify revision is still this one. Whether it was, and which one the key has after that."""
        put = wire.RequestOp(request_put=wire.PutRequest(key=key, value=value, lease=lease))
        delete = wire.RequestOp(request_delete_range=wire.DeleteRangeRequest(key=key))
        unchanged = wire.Compare(key=key, target=_MOD, mod_revision=before)
        reply = await self.choose(unchanged, put if value else delete, otherwise=key)
        if reply.succeeded:
            self.note(reply.header.revision, Change(reply.header.revision, key, value, before))
            return True, reply.header.revision if value else 0
        there = reply.responses[0].response_range.kvs
        found = there[0].mod_revision if there else 0
        assert found != before, f"refused, though {key!r} has revision {before}"
        return False, found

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


# --- what the API server does -------------------------------------------------------------------------------------------


async def _wait_for_history(store: Store) -> None:
    """The first agent with this API begins it, and refuses until then, as etcd does without a leader."""
    until = time.monotonic() + PATIENCE_S
    while True:
        try:
            await store.method("KV/Put", "PutResponse")(wire.PutRequest(key=b"begun"), timeout=PATIENCE_S)
            return
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE or time.monotonic() > until:
                raise
        await asyncio.sleep(0.1)


async def _fill(store: Store) -> int:
    """Returns the revision."""
    revision = 0
    for place in range(0, len(OBJECTS), AT_ONCE):
        keys = OBJECTS[place : place + AT_ONCE]
        puts = [wire.RequestOp(request_put=wire.PutRequest(key=key, value=key)) for key in keys]
        reply = await store.choose(wire.Compare(key=keys[0], target=_MOD), *puts)
        revision = reply.header.revision
        store.note(revision, *(Change(revision, key, key, 0) for key in keys))
    return revision


async def _write(store: Store, until: float, rng: random.Random) -> None:
    """Half of the time what the others write too."""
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
    """What is compacted meanwhile is listed anew."""
    while time.monotonic() < until:
        try:
            store.lists.append(await _pages(store))
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.OUT_OF_RANGE:
                raise
        await asyncio.sleep(pause_s)


async def _pages(store: Store) -> tuple[int, dict[bytes, tuple[int, bytes]]]:
    begin, revision, more = ALL, 0, True
    found: dict[bytes, tuple[int, bytes]] = {}
    while more:
        request = wire.RangeRequest(key=begin, range_end=_end(ALL), limit=PAGE, revision=revision)
        reply = await store.method("KV/Range", "RangeResponse")(request, timeout=PATIENCE_S)
        revision, more = revision or reply.header.revision, reply.more
        found |= {pair.key: (pair.mod_revision, pair.value) for pair in reply.kvs}
        begin = reply.kvs[-1].key + b"\0"
    return revision, found


async def _compact(store: Store, watches: list[Watch], until: float, every_s: float) -> None:
    """Who is first in a turn compacts up to where the history was one turn before. Only watches that are at work miss nothing."""
    await asyncio.gather(*(watch.created.wait() for watch in watches))
    key, version, revision = b"compact_rev_key", 0, 0
    while time.monotonic() + every_s < until or not store.compacted:
        await asyncio.sleep(every_s)
        put = wire.RequestOp(request_put=wire.PutRequest(key=key, value=b"%d" % revision))
        reply = await store.choose(wire.Compare(key=key, target=_VERSION, version=version), put, otherwise=key)
        version = version + 1 if reply.succeeded else reply.responses[0].response_range.kvs[0].version
        if reply.succeeded and revision:
            request = wire.CompactionRequest(revision=revision)
            await store.method("KV/Compact", "CompactionResponse")(request, timeout=PATIENCE_S)
            store.compacted += 1
        revision = reply.header.revision


async def _follow(store: Store, watches: list[Watch], after_s: float) -> None:
    await asyncio.sleep(after_s)

    async def requests() -> AsyncIterator[Any]:
        for one in watches:
            wanted = {"key": one.prefix, "range_end": _end(one.prefix), "start_revision": one.start, "prev_kv": True}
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


# --- the judgement ------------------------------------------------------------------------------------------------------


def _expected(
    changes: Iterable[Change], lists: list[tuple[int, dict[bytes, tuple[int, bytes]]]]
) -> dict[bytes, list[Seen]]:
    """The events of each prefix. Judges the writes and the lists on the way."""
    state: dict[bytes, tuple[int, bytes]] = {}
    events: dict[bytes, list[Seen]] = defaultdict(list)
    waiting = sorted(lists, key=lambda one: one[0], reverse=True)

    def judge_lists(before: float) -> None:
        while waiting and waiting[-1][0] < before:
            revision, found = waiting.pop()
            there = {key: held for key, held in state.items() if key.startswith(ALL)}
            wrong = dict(sorted(found.items() ^ there.items())[:5])
            assert not wrong, f"the list at revision {revision} differs: {wrong}"

    for change in sorted(changes):
        judge_lists(change.revision)
        modified, value = state.pop(change.key, (0, b""))
        assert modified == change.before, f"{change} was made, though the key had revision {modified}"
        if change.value:
            state[change.key] = change.revision, change.value
        events[change.key[: change.key.rindex(b"/") + 1]].append(Seen(*change[:3], value))
    judge_lists(float("inf"))
    return events


def _expired(watch: Watch, changes: list[Change]) -> list[Change]:
    """The deletions that leases have made: only watches tell of them."""
    made = {change.key: change.revision for change in changes if change.key.startswith(EVENTS)}
    return [Change(one.revision, one.key, b"", made[one.key]) for one in watch.seen if not one.value]


async def _settled(store: Store, watches: list[Watch], tasks: list["asyncio.Task[None]"]) -> None:
    """Until each watch has as many events as there are. Raises: AssertionError, also if one differs."""
    told = next(watch for watch in watches if watch.prefix == EVENTS)
    held = sum(change.key.startswith(EVENTS) for change in store.changes)
    until = time.monotonic() + PATIENCE_S
    while len(told.seen) < 2 * held and time.monotonic() < until:  # noqa: ASYNC110  each event would set it
        await asyncio.sleep(0.1)
    expected = _expected(store.changes + _expired(told, store.changes), store.lists)
    for watch in watches:
        wanted = [one for one in expected[watch.prefix] if one.revision >= watch.start]
        while len(watch.seen) < len(wanted) and time.monotonic() < until:
            assert not any(task.done() for task in tasks), "a stream has ended"
            await asyncio.sleep(0.1)
        revisions = [one.revision for one in watch.seen]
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
        # Half of them begin when there is something to catch up with.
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
    with Dev(*dev_ports(), "--etcd-port", str(port), environment=suite_environment()):
        asyncio.run(_work(port, seconds))
    return True


if __name__ == "__main__":
    run(float(sys.argv[1]))
