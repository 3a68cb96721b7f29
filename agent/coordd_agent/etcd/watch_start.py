"""Finds the revision at which a new etcd watch starts, with as little help from the servers as possible.

1. A feed that covers the range has the revision and has authorized the token. If the leader has
   confirmed the feed recently, the watch needs no request. The leader pushes a write before it
   acknowledges it, so the feed also has the writes that clients have made through other agents.
2. Otherwise the leader is asked: by the feed's sync, or by a read if there is no feed.
3. If the leader does not answer, any server is asked.

The revision from 1 or 3 may be older than one that this agent has reported. The watch then starts
at the reported revision, and skips the events up to it. That is correct only if both belong to the
same log, so an agent that has used Raft groups needs a source that has caught up.

Only servers grant access to events: they authorize each push and each page of the history.
"""

import asyncio
import time
from typing import NamedTuple

from msgspec.structs import replace

from coordd.client.protocol.routing import cluster_of
from coordd.client.request_types import expect
from coordd.messages.client import ReadResult
from coordd.messages.keyspace import AFTER_ALL_REVISIONS, KvEvents, ListKvEvents
from coordd.quotas import Held
from coordd.types import Index
from coordd_agent.access.quotas import memory_caller
from coordd_agent.cluster_client import suppress_transient
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import COMPACTED, EtcdError
from coordd_agent.etcd.event_buffers import EventReader
from coordd_agent.etcd.keys import ALL, range_of

MAX_FEED_AGE_S = 2.0
"""How long after its last sync a feed can start a watch. From half of this on, a new watch causes
a sync without waiting for it."""
LEADER_WAIT_S = 1.0


class Start(NamedTuple):
    group: int
    """The Raft group that stores the keys (`client.routing.cluster_of`)."""
    present: KvEvents
    """A page without events at the current revision."""

    @classmethod
    def of_result(cls, result: ReadResult) -> Start:
        return cls(cluster_of(result.index), expect(result.value, KvEvents))

    def is_unrelated_to(self, start_revision: Index) -> bool:
        """Return whether a client's revision is from before a restore, or before a move of the keys
        to a Raft group. Any key may differ since then."""
        return bool(self.present.restored or self.group) and start_revision > self.present.revision + 1


class NewWatch:
    """A request to create a watch. It must be closed, unless a watch takes over `reader` and `held`."""

    def __init__(self, caller: Caller, request: Message) -> None:
        """Raises: EtcdError if the request is invalid."""
        if request.start_revision < 0:
            raise EtcdError(0, COMPACTED.text)
        if request.range_end and request.range_end != ALL and request.range_end <= request.key:
            raise EtcdError(0, "mvcc: watcher range is empty")
        self.request = request
        self.query = ListKvEvents(*range_of(request.key or ALL, request.range_end), previous=request.prev_kv)
        self.reader = EventReader(caller.cluster.events, caller.token, self.query, caller.next_page)
        self.held = Held(caller.cluster.watch_memory, ())
        self._caller = caller
        self._requested_at, self._reported = time.monotonic(), caller.cluster.revision

    def hold(self, size: int) -> None:
        """Charge the memory of a watch that a server has authorized. Raises: BusyError."""
        caller = self._caller
        caller.cluster.accepted.add(caller.token)
        party = memory_caller(caller.token, caller.host, caller.cluster.accepted)
        self.held = Held(caller.cluster.watch_memory, party)
        self.held.acquire(size)

    def close(self) -> None:
        self.reader.close()
        self.held.release(self.held.count)

    def start_from_feed(self) -> Start | None:
        """Return the start, or None if a server must be asked."""
        buffer = self.reader.buffer
        if buffer is None or not buffer.is_live or (state := buffer.feed.state) is None:
            return None
        feed = buffer.feed
        start = Start(feed.group, KvEvents((), state.revision, restored=state.restored, cluster=state.cluster))
        age = self._requested_at - feed.synced_at
        if age <= 0:
            return start
        if age > MAX_FEED_AGE_S or (start_from_stale := self._validate_stale(start)) is None:
            return None
        if age > MAX_FEED_AGE_S / 2:
            feed.sync()
        return start_from_stale

    async def start_from_servers(self) -> Start:
        """Return the start, and wait for as long as no server can answer. Raises: CoorddError."""
        return await self._caller.retry(self._ask_servers)

    async def _ask_servers(self) -> Start:
        caller, probe = self._caller, replace(self.query, revision=AFTER_ALL_REVISIONS, previous=False)
        await caller.cluster.refresh()
        if not caller.cluster.is_leaderless and (start := await self._ask_leader(probe)) is not None:
            return start
        caller.reset_deadline()
        result = await caller.find(probe, "stale")
        if not result.known_leader:
            caller.cluster.suspect_leader()
        return self._validate_stale(Start.of_result(result)) or Start.of_result(await caller.find(probe))

    async def _ask_leader(self, probe: ListKvEvents) -> Start | None:
        with suppress_transient():
            async with asyncio.timeout(LEADER_WAIT_S):
                await self.reader.sync()
                return self.start_from_feed() or Start.of_result(await self._caller.find(probe))
        self._caller.cluster.suspect_leader()
        return None

    def _validate_stale(self, start: Start) -> Start | None:
        """Return a possibly stale start, raised to the reported revision. Return None if only the
        leader knows the start."""
        cluster = self._caller.cluster
        reported = min(self._reported, cluster.revision)  # a new cluster resets the revision
        if start.present.revision < reported:
            if (
                start.present.cluster != cluster.id
                or cluster.replicas is None
                or cluster.replicas.feeds.has_used_groups
            ):
                return None
            start = start._replace(present=replace(start.present, revision=reported))
        return None if start.is_unrelated_to(self.request.start_revision) else start
