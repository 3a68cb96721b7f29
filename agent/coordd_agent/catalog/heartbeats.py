"""The heartbeats of this node. While they arrive, the leader keeps the node's check `serfHealth`
passing. The answers say how long to wait until the next one: longer in a large cluster."""

import asyncio
import contextlib
import logging
import random
import time
from collections import OrderedDict, deque
from collections.abc import Callable

import msgspec

from coordd.errors import ConflictError, CoorddError, DeniedError, NotFoundError
from coordd.messages.client import AgentBeat, BeatTaken
from coordd.messages.coordinate import ORIGIN, UpdateCoordinates, moved, round_trip
from coordd_agent.cluster.client import ClusterClient

log = logging.getLogger(__name__)

_FIRST_INTERVAL_S = 1.0
MIN_S, MAX_S = 0.1, 60.0
LAG_S = 0.2
"""Pause before a refused heartbeat is repeated: that server may not know the node yet."""
PATIENCE_S = 2.0
"""Timeout of a heartbeat. A later answer would say nothing about the present."""
MIN_PAUSE_S = 15.0
_HEARTBEATS_PER_REPORT = 15
_SAMPLES = 5
"""Measurements kept for each server. The shortest counts: busy hosts cause longer ones."""
_SERVERS = 16
_MIN_MOVE_S, _MIN_MOVE_SHARE = 0.001, 0.2


class Position:
    """The position of this node in the network.

    Each heartbeat measures the time to a server and back. From these times follows a coordinate, and
    the distance between two coordinates is about the round-trip time between their nodes. It is
    written to the catalog when the node has moved noticeably, at most every 15 s, and less often in
    a large cluster.
    """

    def __init__(self, node: str, cluster: ClusterClient, clock: Callable[[], float] = time.monotonic) -> None:
        self._node = node
        self._cluster = cluster
        self._clock = clock
        self.coordinate = ORIGIN
        self._samples: OrderedDict[str, deque[float]] = OrderedDict()
        self._measured = ("", 0.0)
        self._told = ORIGIN
        self._next_report = clock() + MIN_PAUSE_S  # the first measurements are not precise enough

    def added_to(self, heartbeat: AgentBeat) -> AgentBeat:
        server, seconds = self._measured
        return msgspec.structs.replace(
            heartbeat, coordinate=self.coordinate, measured_server=server, round_trip_us=int(seconds * 1e6)
        )

    def answered(self, reply: BeatTaken, seconds: float) -> None:
        if reply.coordinate is None:
            return
        samples = self._samples.setdefault(reply.server, deque(maxlen=_SAMPLES))
        self._samples.move_to_end(reply.server)
        if len(self._samples) > _SERVERS:
            self._samples.popitem(last=False)
        samples.append(seconds)
        shortest = min(samples)
        self._measured = reply.server, shortest
        self.coordinate = moved(self.coordinate, reply.coordinate, shortest, random.uniform)

    async def report(self, interval: float) -> None:
        """Write the coordinate to the catalog if it has changed enough and the last report is old
        enough. `interval` is the time between two heartbeats."""
        now = self._clock()
        if now < self._next_report or not self._has_moved():
            return
        self._next_report = now + max(MIN_PAUSE_S, _HEARTBEATS_PER_REPORT * interval)
        coordinate = self.coordinate
        try:
            await self._cluster.write(UpdateCoordinates(((self._node, coordinate),)), numbered=False)
        except CoorddError:
            return  # nothing depends on the coordinate, and older servers don't know this command
        self._told = coordinate

    def _has_moved(self) -> bool:
        if self._told is ORIGIN:
            return self.coordinate is not ORIGIN
        way = round_trip(self._told, self.coordinate) - self._told.height - self.coordinate.height
        size = round_trip(self._told, ORIGIN)
        return way + abs(self._told.height - self.coordinate.height) > _MIN_MOVE_S + _MIN_MOVE_SHARE * size


class Heartbeats:
    def __init__(
        self,
        heartbeat: AgentBeat,
        cluster: ClusterClient,
        *,
        on_taken: Callable[[float], None],
        on_unknown: Callable[[], None],
        on_denied: Callable[[], None],
        on_conflict: Callable[[], None],
        on_resumed: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepare the heartbeats; `run` sends them. The callbacks are:

        - `on_taken(monotonic time)`: a server has accepted a heartbeat.
        - `on_unknown`: the catalog does not have this node.
        - `on_denied`: the token lacks the permission. Called once, until a heartbeat is accepted again.
        - `on_conflict`: the node belongs to another agent.
        - `on_resumed`: a heartbeat is accepted after some were not.
        """
        self.taken_at: float | None = None
        """Monotonic time at which a server last accepted a heartbeat."""
        self._said = heartbeat
        self._cluster = cluster
        self.position = Position(heartbeat.node, cluster)
        self._report: asyncio.Task[None] | None = None
        self._on_taken = on_taken
        self._on_unknown = on_unknown
        self._on_denied = on_denied
        self._on_conflict = on_conflict
        self._on_resumed = on_resumed
        self._denied = False
        self._refused = False
        """Whether the catalog did not have the node, or not as this agent's, at the last heartbeat."""
        self.interval = _FIRST_INTERVAL_S
        self._stopped = False
        self._wanted = asyncio.Event()

    def heartbeat_now(self) -> None:
        """Send a heartbeat at once. The catalog has just accepted the node as this agent's, and
        earlier heartbeats did not count for it."""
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
            began = loop.time()
            was, problem = problem, await self._heartbeat()
            if problem and not was:
                log.warning("heartbeat not taken: %s", problem)
            elif was and not problem:
                log.info("heartbeats are taken again")
                self._on_resumed()
            # A random part of the interval, so that the agents don't all send at the same time.
            pause = min(self.interval, _FIRST_INTERVAL_S) if problem else self.interval
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(began + pause * random.uniform(0.85, 1.0)):  # noqa: S311
                    await self._wanted.wait()
            self._wanted.clear()

    async def _heartbeat(self) -> str:
        try:
            began = time.monotonic()
            reply = await self._cluster.request(self.position.added_to(self._said), timeout=PATIENCE_S)
        except NotFoundError as error:
            self._on_unknown()
            return self._if_again(error)
        except ConflictError as error:
            if self._refused:
                self._on_conflict()
            else:
                asyncio.get_running_loop().call_later(LAG_S, self._wanted.set)
            return self._if_again(error)
        except DeniedError as error:
            if not self._denied:
                self._on_denied()
            self._denied = True
            return str(error)
        except CoorddError as error:
            return str(error)
        if not isinstance(reply, BeatTaken):
            return f"the server answered a heartbeat with {type(reply).__name__}"
        self.interval = min(max(reply.interval_ms / 1000, MIN_S), MAX_S)
        self._denied = self._refused = False
        self.taken_at = time.monotonic()
        self._on_taken(self.taken_at)
        self.position.answered(reply, self.taken_at - began)
        if self._report is None or self._report.done():  # does not delay the next heartbeat
            self._report = asyncio.create_task(self.position.report(self.interval))
        return ""

    def _if_again(self, error: CoorddError) -> str:
        """Return the error only if the heartbeat before was refused too: the node is registered
        after the first refusal. Before the first accepted heartbeat nothing is a problem, since the
        node may still belong to an earlier run of this agent."""
        again, self._refused = self._refused, True
        return str(error) if again and self.taken_at is not None else ""
