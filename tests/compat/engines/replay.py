"""Serves an engine's recorded replies. It invents none, and knows only the requests that were recorded."""

import asyncio
import copy
import functools
import json
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from coordd_agent.containers import api
from tests.compat.engines.recording import Json, RecordedStep, Recording, load

LAG_S = 0.4
"""How long the replies after a step's last event lag behind. It is what Docker 20.10's list took."""
recording_of = functools.cache(load)


class State(NamedTuple):
    """A container as the engine showed it after one step."""

    inspection: Json
    row: Json | None
    """None if it has stopped."""
    is_healthy: bool

    @property
    def id(self) -> str:
        return self.inspection["Id"]

    @property
    def name(self) -> str:
        return self.inspection["Name"].removeprefix("/")

    def cloned(self, number: int, labels: dict[str, str] | None = None) -> State:
        """Return the same container with another id and name, and optionally other labels."""
        clone, key, name = copy.deepcopy(self), f"{number:064x}", f"/c{number}"
        assert clone.row is not None
        clone.inspection.update(Id=key, Name=name)
        clone.row.update(Id=key, Names=[name])
        if labels is not None:
            clone.inspection["Config"]["Labels"] = clone.row["Labels"] = labels
        return clone


def states_after(step: RecordedStep) -> list[State]:
    rows = {row["Id"]: row for row in step.rows}
    return [State(reply, rows.get(key), key not in step.not_healthy) for key, reply in step.inspections.items()]


def state_of(recording: Recording, title: str, name: str) -> State:
    """Return a container's state after the first step with this title."""
    step = next(step for step in recording.steps if step.title == title)
    return copy.deepcopy(next(state for state in states_after(step) if state.name == name))


class Replay:
    def __init__(self, engine: str) -> None:
        self.recording = recording_of(engine)
        self.containers: dict[str, State] = {}
        self.lagging_rows: list[Json] | Json | None = None
        """Replaces the list of live containers."""
        self.lagging_inspections: dict[str, Json] = {}
        self.overrides: dict[str, tuple[int, bytes]] = {}
        """The status and body for paths that begin with a key."""
        self.delay_s: Callable[[str], float] = lambda path: 0.001
        """How long the reply to a path is in transit."""
        self.is_up = True
        self.requests: Counter[str] = Counter()
        self._prefix = f"/v{self.recording.ping_headers['Api-Version']}"
        self._streams: set[Any] = set()

    # --- changes ---

    def put(self, state: State, *, event: bool = True) -> None:
        self.containers[state.id] = state
        if event:
            self.announce(state.id)

    def remove(self, container_id: str, *, event: bool = True) -> None:
        del self.containers[container_id]
        if event:
            self.announce(container_id)

    def announce(self, container_id: str, action: str = "start") -> None:
        """Send the first recorded event with this action, for another container."""
        moment = next(m for step in self.recording.steps for m in step.moments if m.event["Action"].startswith(action))
        self.send(json.dumps(moment.event).replace(moment.container_id, container_id).encode())

    def send(self, event: bytes) -> None:
        for stream in self._streams:
            stream.write(event + b"\n")

    def close_streams(self) -> None:
        while self._streams:
            self._streams.pop().close()

    async def play(self, step: RecordedStep) -> None:
        """Send a step's events at their times, with the replies that followed each. Return at the last event."""
        at_s = step.moments[0].at_s if step.moments else 0
        for moment in step.moments:
            await asyncio.sleep(max(0, moment.at_s - at_s))
            at_s = moment.at_s
            self.lagging_rows = moment.rows
            self.lagging_inspections[moment.container_id] = moment.inspection
            self.send(json.dumps(moment.event).encode())
        asyncio.get_running_loop().call_later(LAG_S, self.settle, states_after(step))

    def settle(self, states: Iterable[State]) -> None:
        self.containers = {state.id: state for state in states}
        self.lagging_rows, self.lagging_inspections = None, {}

    # --- the API ---

    async def serve(self, reader: asyncio.StreamReader, writer: Any) -> None:
        """Answer one connection."""
        path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
        assert path == "/_ping" or path.startswith(self._prefix), path
        path = path.removeprefix(self._prefix)
        self.requests[path] += 1
        override = next((reply for start, reply in self.overrides.items() if path.startswith(start)), None)
        status, body = override or self._reply(path)
        await asyncio.sleep(self.delay_s(path))
        headers = self.recording.ping_headers if path == "/_ping" else {}
        lines = [f"HTTP/1.0 {status} Status", *(f"{name}: {value}" for name, value in headers.items()), "", ""]
        writer.write("\r\n".join(lines).encode() + body)
        if path == api.EVENTS and not override:
            self._streams.add(writer)
        else:
            writer.close()

    def _reply(self, path: str) -> tuple[int, bytes]:
        if path in ("/_ping", api.EVENTS):
            return 200, b"OK" if path == "/_ping" else b""
        reply = self._document(path)
        is_error = isinstance(reply, dict) and "Id" not in reply
        # Podman's errors contain their status. Docker's only error here was a missing container.
        return reply.get("response", 404) if is_error else 200, json.dumps(reply).encode()

    def _document(self, path: str) -> Any:
        live = [state for state in self.containers.values() if state.row]
        if path == api.LIVE_CONTAINERS:
            return [state.row for state in live] if self.lagging_rows is None else self.lagging_rows
        if path == api.NOT_HEALTHY_CONTAINERS:
            return [state.row for state in live if not state.is_healthy]
        if path == api.NETWORKS:
            return self.recording.steps[0].networks
        _, kind, key, _ = path.split("/")
        if kind == "images":
            return self.recording.images[key]
        state = self.containers.get(key)
        return self.lagging_inspections.get(key, state.inspection if state else self.recording.not_found)

    async def connect(self, path: str, *, limit: int) -> tuple[asyncio.StreamReader, Any]:
        """Stand in for `asyncio.open_unix_connection`, on virtual time."""
        if not self.is_up:
            raise ConnectionRefusedError(111, "Connection refused")
        requests, replies = asyncio.StreamReader(), asyncio.StreamReader(limit)
        server = _Pipe(replies)
        client = _Pipe(requests)
        client.abort = asyncio.create_task(self.serve(requests, server)).cancel
        return replies, client

    @property
    def inspections(self) -> int:
        return sum(
            count for path, count in self.requests.items() if path.startswith("/containers/") and "?" not in path
        )


class _Pipe:
    """The part of a `StreamWriter` that both sides use."""

    def __init__(self, peer: asyncio.StreamReader) -> None:
        self.write, self.close, self.transport = peer.feed_data, peer.feed_eof, self
        self.abort: Callable[[], object] = peer.feed_eof
