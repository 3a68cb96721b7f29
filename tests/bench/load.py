"""Independent clients in one process, each with its own connection and one request in flight.

They speak the client protocol of messages/client.py directly, to leave as much CPU time as possible to the servers.
"""

import random
import time

import msgspec
import zmq

from coordd.client.settings import clock
from coordd.messages.client import PROTOCOL_VERSION, Consistency, Error, Read, ReadResult, Request, Write, Written
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.command import Command, Done, KvPut, RegisterClient, encode
from coordd.messages.keyspace import (
    AFTER_ALL_REVISIONS,
    Choice,
    Compare,
    KvChange,
    KvEvents,
    KvOutcome,
    ListKvEvents,
    Put,
    ReadRange,
)
from coordd.messages.query import KvGet
from coordd.transport.clients import Connection, Poller, close_context, open_context
from coordd.transport.security import generate

VALUE_BYTES = 256
KEYS = 10_000
BUDGET_MS = 10_000


def key_name(number: int) -> str:
    return f"bench/{number}"


class Writer:
    """A client that writes random keys. `registered` is its client id, or 0 before its registration."""

    def __init__(self, connection: Connection, token: str, rng: random.Random) -> None:
        self.connection = connection
        self._token = token
        self._rng = rng
        self.keys = KEYS
        self.pause = 0.0
        """The seconds between a reply and the next request."""
        self.registered = 0
        self.number = 0
        self.sent_at = 0.0

    @property
    def poll_target(self) -> int:
        return self.connection.poll_target

    def send(self) -> None:
        if self.registered:
            self.number += 1
            command = self._command(key_name(self._rng.randrange(self.keys)), self._rng.randbytes(VALUE_BYTES))
            body = Write(msgspec.Raw(encode(command)), self.registered, self.number, self.number)
        else:
            body = Write(msgspec.Raw(encode(RegisterClient("bench"))))
        self.sent_at = time.perf_counter()
        sent = self.connection.send(
            encode_request(Request(PROTOCOL_VERSION, self.number + 1, self._token, BUDGET_MS, body))
        )
        if not sent:
            raise RuntimeError("a writer's connection was lost")

    def _command(self, key: str, value: bytes) -> Command:
        return KvPut(key, value)

    def take(self, frame: bytes) -> bool:
        """Handle a reply, and return whether it acknowledges a write."""
        body = decode_reply(frame).body
        if isinstance(body, Error):
            raise RuntimeError(f"the server answered {body.code}: {body.text}")
        assert isinstance(body, Written), body
        assert isinstance(body.result, Done | KvOutcome), body
        if not self.registered:
            self.registered = body.result.index
            return False
        return True


class Updater(Writer):
    """A client that updates keys conditionally, like Kubernetes' API server."""

    def _command(self, key: str, value: bytes) -> Command:
        unchanged = Compare(key, "modify", "<", AFTER_ALL_REVISIONS)
        return KvChange(Choice((unchanged,), (Put(key, value),), (ReadRange(key),)))


class Watcher(Writer):
    """A client that waits for the next change of any key."""

    _position = AFTER_ALL_REVISIONS

    def send(self) -> None:
        known = self._position != AFTER_ALL_REVISIONS
        query = ListKvEvents("bench/", "bench0", self._position)
        body = Read(query, index=self._position if known else 0, wait_ms=BUDGET_MS)
        self.number += 1
        assert self.connection.send(
            encode_request(Request(PROTOCOL_VERSION, self.number, self._token, BUDGET_MS, body))
        )

    def take(self, frame: bytes) -> bool:
        body = decode_reply(frame).body
        assert isinstance(body, ReadResult), body
        assert isinstance(body.value, KvEvents), body
        self._position = body.value.revision
        return True


class Reader(Writer):
    """A client that reads random keys."""

    consistency: Consistency = "default"

    def send(self) -> None:
        self.number += 1
        body = Read(KvGet(key_name(self._rng.randrange(self.keys))), self.consistency)
        self.sent_at = time.perf_counter()
        if not self.connection.send(
            encode_request(Request(PROTOCOL_VERSION, self.number, self._token, BUDGET_MS, body))
        ):
            raise RuntimeError("a reader's connection was lost")

    def take(self, frame: bytes) -> bool:
        body = decode_reply(frame).body
        if not isinstance(body, ReadResult):
            raise RuntimeError(f"the server answered {body}")
        return True


class Load:
    """Several clients of one server: writers, or readers with the consistency level `reads`."""

    def __init__(
        self,
        address: str,
        key: str,
        token: str,
        count: int,
        seed: int,
        reads: Consistency | None = None,
        keys: int = KEYS,
        pause: float = 0.0,
    ) -> None:
        self._context = open_context()
        rng = random.Random(seed)
        kind = Reader if reads else Writer
        self._writers = [
            kind(Connection.to_server(self._context, address, key, generate()), token, random.Random(rng.random()))
            for _ in range(count)
        ]
        for writer in self._writers:
            writer.keys, writer.pause = keys, pause
            if isinstance(writer, Reader) and reads:
                writer.consistency = reads
        self._poller = Poller()
        deadline = clock() + 30
        for writer in self._writers:
            while not writer.connection.up:
                if clock() > deadline:
                    raise RuntimeError(f"no connection to {address}")
                time.sleep(0.001)
            self._poller.register(writer)

    def run(self, warm_up: float, seconds: float) -> tuple[int, list[float]]:
        """Return the number of replies after the warm-up, and their latencies in seconds."""
        for writer in self._writers:
            writer.send()
        began = time.perf_counter() + warm_up
        end = began + seconds
        latencies: list[float] = []
        while time.perf_counter() < end:
            for ready in self._poller.poll(0.1):
                assert isinstance(ready, Writer)
                self._turn(ready, began, latencies)
        return len(latencies), latencies

    def run_briefly(self, seconds: float) -> float:
        """Return the requests per second of a short run. It leaves nothing in flight, so that several loads can alternate."""
        began = time.perf_counter()
        waiting, count = set(self._writers), 0
        for writer in self._writers:
            writer.send()
        while waiting:
            for ready in self._poller.poll(0.1):
                assert isinstance(ready, Writer)
                for frame in ready.connection.receive(16):
                    count += ready.take(frame)
                    if time.perf_counter() - began < seconds:
                        ready.send()
                    else:
                        waiting.discard(ready)
        return count / (time.perf_counter() - began)

    def close(self) -> None:
        for writer in self._writers:
            writer.connection.close()
        close_context(self._context)

    def _turn(self, writer: Writer, began: float, latencies: list[float]) -> None:
        """Handle one reply and send the next request. Repeat if its reply has already arrived, which the poller would miss."""
        for frame in writer.connection.receive(1):
            now = time.perf_counter()
            if writer.take(frame) and now >= began:
                latencies.append(now - writer.sent_at)
            if writer.pause:
                time.sleep(writer.pause)
            writer.send()
        if int(writer.connection._dealer.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            self._turn(writer, began, latencies)
