"""Sends this node's heartbeats. While they arrive, the leader keeps the node's `serfHealth` check
passing. Each response sets the next interval, which grows with the size of the cluster.

A heartbeat that a server rejects or does not answer is repeated at another server at once, by the
client. An acknowledged heartbeat is repeated if a server disconnects before it can have forwarded it.
"""

import asyncio
import contextlib
import logging
import random
import time
from collections import deque
from collections.abc import Callable

import msgspec

from coordd.client.protocol.fleet import slowdown
from coordd.errors import ConflictError, CoorddError, DeniedError, NotFoundError
from coordd.lru import LruCache
from coordd.messages.client import AgentBeat, HeartbeatAck
from coordd.messages.coordinate import ORIGIN, UpdateCoordinates, moved, round_trip
from coordd_agent.cluster_client import ClusterClient

log = logging.getLogger(__name__)

_FIRST_INTERVAL_S = 1.0
MIN_INTERVAL_S, MAX_INTERVAL_S = 0.1, 60.0
LAG_S = 0.2
"""Delay before retrying a rejected heartbeat. The server may not have applied the node's
registration yet."""
TIMEOUT_S = 2.0
"""Heartbeat timeout. A later response would be stale."""
FORWARD_S = 0.25
"""A follower forwards a heartbeat within this time after acknowledging it."""
MIN_REPORT_INTERVAL_S = 15.0
_HEARTBEATS_PER_REPORT = 15
REPORTS_PER_SECOND = 30
"""Maximum coordinate writes of a whole fleet."""
_SAMPLES = 5
"""Round-trip samples kept per server. The minimum is used, because busy hosts inflate samples."""
_SERVERS = 16
_MIN_MOVE_S, _MIN_MOVE_FRACTION = 0.001, 0.2


class Position:
    """This node's network coordinate.

    Each heartbeat measures the round-trip time to a server and adjusts the coordinate, so that the
    distance between two coordinates estimates the round-trip time between their nodes. The
    coordinate is written to the catalog when it has moved significantly: at most every 15 s, and
    less often in a large cluster.
    """

    def __init__(self, node: str, cluster: ClusterClient, clock: Callable[[], float] = time.monotonic) -> None:
        self._node = node
        self._cluster = cluster
        self._clock = clock
        self.coordinate = ORIGIN
        self._samples = LruCache[str, deque[float]](_SERVERS)
        self._measured = ("", 0.0)
        self._reported = ORIGIN
        self._next_report = clock() + MIN_REPORT_INTERVAL_S  # the first measurements are not precise enough

    def added_to(self, heartbeat: AgentBeat) -> AgentBeat:
        server, seconds = self._measured
        return msgspec.structs.replace(
            heartbeat, coordinate=self.coordinate, measured_server=server, round_trip_us=int(seconds * 1e6)
        )

    def answered(self, reply: HeartbeatAck, seconds: float) -> None:
        if reply.coordinate is None:
            return
        if (samples := self._samples.get(reply.server)) is None:
            self._samples.put(reply.server, samples := deque(maxlen=_SAMPLES))
        samples.append(seconds)
        shortest = min(samples)
        self._measured = reply.server, shortest
        self.coordinate = moved(self.coordinate, reply.coordinate, shortest, random.uniform)

    async def report(self, interval: float, agents: int = 0) -> None:
        """Write the coordinate to the catalog if it has changed enough and the last report is old
        enough. `interval` is the time between two heartbeats, and `agents` the size of the fleet."""
        now = self._clock()
        if now < self._next_report or not self._has_moved():
            return
        self._next_report = now + max(
            MIN_REPORT_INTERVAL_S, _HEARTBEATS_PER_REPORT * interval, agents / REPORTS_PER_SECOND
        )
        coordinate = self.coordinate
        try:
            await self._cluster.write(UpdateCoordinates(((self._node, coordinate),)), numbered=False)
        except CoorddError:
            return  # nothing depends on the coordinate
        self._reported = coordinate

    def forget_report(self) -> None:
        """Write the coordinate again even if it has not moved, because the catalog may have lost it."""
        self._reported = ORIGIN

    def _has_moved(self) -> bool:
        if self._reported is ORIGIN:
            return self.coordinate is not ORIGIN
        distance = round_trip(self._reported, self.coordinate) - self._reported.height - self.coordinate.height
        size = round_trip(self._reported, ORIGIN)
        return distance + abs(self._reported.height - self.coordinate.height) > _MIN_MOVE_S + _MIN_MOVE_FRACTION * size


class Heartbeats:
    def __init__(
        self,
        heartbeat: AgentBeat,
        cluster: ClusterClient,
        *,
        on_accepted: Callable[[float], None],
        on_unknown: Callable[[], None],
        on_denied: Callable[[], None],
        on_conflict: Callable[[], None],
        on_resumed: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepare the heartbeats; `run` sends them. The callbacks are:

        - `on_accepted(monotonic time)`: a server accepted a heartbeat.
        - `on_unknown`: the catalog does not have this node.
        - `on_denied`: the token lacks permission. Called only once until a heartbeat is accepted
          again.
        - `on_conflict`: the node belongs to another agent.
        - `on_resumed`: a heartbeat was accepted after failures.
        """
        self.accepted_at: float | None = None
        """Monotonic time at which a server last accepted a heartbeat."""
        self._template = heartbeat
        self._cluster = cluster
        self.position = Position(heartbeat.node, cluster, time.monotonic)
        self._report: asyncio.Task[None] | None = None
        self._on_accepted = on_accepted
        self._on_unknown = on_unknown
        self._on_denied = on_denied
        self._on_conflict = on_conflict
        self._on_resumed = on_resumed
        self._denied = False
        self._refused = False
        """Whether the last heartbeat was rejected because the node was missing or owned by another
        agent."""
        self.interval = _FIRST_INTERVAL_S
        self.slowdown = 1.0
        """The factor by which a large fleet stretches the intervals of periodic requests."""
        self.last_reply = HeartbeatAck(0)
        self._stopped = False
        self._wanted = asyncio.Event()

    def heartbeat_now(self) -> None:
        """Send a heartbeat immediately. Call this after claiming the node, because earlier
        heartbeats did not count."""
        self._refused = False
        self._wanted.set()

    def stop(self) -> None:
        self._stopped = True

    async def run(self) -> None:
        try:
            await self._send()
        finally:
            if self._report is not None:
                self._report.cancel()

    async def _send(self) -> None:
        loop = asyncio.get_running_loop()
        problem = ""
        while not self._stopped:
            began, connected = loop.time(), self._cluster.connected
            previous, problem = problem, await self._heartbeat()
            if problem and not previous:
                log.warning("heartbeat rejected: %s", problem)
            elif previous and not problem:
                log.info("heartbeats are accepted again")
                self._on_resumed()
            # Add jitter, so that agents don't all send at the same time.
            delay = min(self.interval, _FIRST_INTERVAL_S) if problem else self.interval
            check = loop.call_later(FORWARD_S, self._repeat_if_disconnected, connected)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(began + delay * random.uniform(0.85, 1.0)):  # noqa: S311
                    await self._wanted.wait()
            check.cancel()
            self._wanted.clear()

    def _repeat_if_disconnected(self, connected: frozenset[str]) -> None:
        if not connected <= self._cluster.connected:
            self._wanted.set()

    async def _heartbeat(self) -> str:
        try:
            began = time.monotonic()
            reply = await self._cluster.request(self.position.added_to(self._template), timeout=TIMEOUT_S)
        except NotFoundError as error:
            self._on_unknown()
            return self._problem_if_repeated(error)
        except ConflictError as error:
            if self._refused:
                self._on_conflict()
            else:
                asyncio.get_running_loop().call_later(LAG_S, self._wanted.set)
            return self._problem_if_repeated(error)
        except DeniedError as error:
            if not self._denied:
                self._on_denied()
            self._denied = True
            return str(error)
        except CoorddError as error:
            return str(error)
        if not isinstance(reply, HeartbeatAck):
            return f"the server answered a heartbeat with {type(reply).__name__}"
        self.interval = min(max(reply.interval_ms / 1000, MIN_INTERVAL_S), MAX_INTERVAL_S)
        self.slowdown = slowdown(reply.agents)
        self.last_reply = reply
        self._denied = self._refused = False
        self.accepted_at = time.monotonic()
        self._on_accepted(self.accepted_at)
        self.position.answered(reply, self.accepted_at - began)
        if self._report is None or self._report.done():  # does not delay the next heartbeat
            self._report = asyncio.create_task(self.position.report(self.interval, reply.agents))
        return ""

    def _problem_if_repeated(self, error: CoorddError) -> str:
        """Return the error only on a second consecutive rejection, since the first one triggers
        registration. Errors before the first accepted heartbeat are ignored, because an earlier run
        of this agent may still own the node."""
        again, self._refused = self._refused, True
        return str(error) if again and self.accepted_at is not None else ""
