"""Write timeouts and idle connections, on a clock that the test sets."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coordd_agent.httpserver import protocol
from coordd_agent.httpserver.protocol import BodyMemory, Connection
from coordd_agent.httpserver.reply import Reply
from tests.unit.agent.httpserver.echo import Echo, request

SIZE, KIB = 20_000_000, 1024


class Link(asyncio.Transport):
    """A connection whose client reads only in `run`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, body: bytes) -> None:
        super().__init__()
        self.now, self.written, self.received = 0, bytearray(), 0
        self.is_paused = self.is_closed = self.is_aborted = False
        monkeypatch.setattr(protocol, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.memory = BodyMemory()
        self.connection = Connection(Mock(Echo, answer=lambda incoming: Reply(200, body)), 120, memory=self.memory)
        self.connection.connection_made(self)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written += data
        if not self.is_paused and len(self.written) - self.received > 64 * KIB:
            self.is_paused = True
            self.connection.pause_writing()

    def is_closing(self) -> bool:
        return self.is_closed

    def get_write_buffer_size(self) -> int:
        return len(self.written) - self.received

    def close(self) -> None:
        self.is_closed = True

    def abort(self) -> None:
        self.is_closed = self.is_aborted = True
        self.connection.connection_lost(None)

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...

    async def run(self, seconds: int, bytes_per_s: int) -> None:
        for _ in range(seconds):
            self.now += 1
            self.received = min(len(self.written), self.received + bytes_per_s)
            if self.is_paused and len(self.written) - self.received <= 16 * KIB:
                self.is_paused = False
                self.connection.resume_writing()
            await asyncio.sleep(0)
            if self.is_aborted or (self.is_closed and self.received == len(self.written)):
                return
            if self.connection.deadline < self.now:
                self.connection.expire()


@pytest.mark.parametrize("then", ["nothing", "close", "half-close", "a part of a request"])
@pytest.mark.parametrize("bytes_per_s", [17 * KIB, 200_000])
async def test_client_that_keeps_reading_gets_the_whole_reply(
    monkeypatch: pytest.MonkeyPatch, then: str, bytes_per_s: int
) -> None:
    link = Link(monkeypatch, body := bytes(range(250)) * (SIZE // 250))
    link.connection.data_received(request(close=then == "close"))
    await link.run(1, bytes_per_s)
    if then == "half-close" and not link.connection.eof_received():
        link.close()
    if then == "a part of a request":
        link.connection.data_received(b"GET / HT")
    await link.run(2000, bytes_per_s)
    assert link.is_closed
    is_complete = link.written[: link.received].partition(b"\r\n\r\n")[2].startswith(body)
    assert is_complete


@pytest.mark.parametrize(("fast_s", "bytes_per_s", "max_s"), [(0, 0, 62), (50, 0, 112), (0, 8 * KIB, 160)])
@pytest.mark.parametrize("method", ["GET", "PUT"])
async def test_client_that_reads_too_slowly_is_disconnected(
    monkeypatch: pytest.MonkeyPatch, method: str, fast_s: int, bytes_per_s: int, max_s: int
) -> None:
    link = Link(monkeypatch, bytes(SIZE))
    link.connection.data_received(request(method=method, close=False))
    await link.run(fast_s, 200_000)
    await link.run(max_s - fast_s, bytes_per_s)
    assert link.is_aborted
    await asyncio.sleep(0)
    assert not link.memory.taken


async def test_empty_lines_between_requests_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    link = Link(monkeypatch, b"")
    for _ in range(2):
        link.connection.data_received(request(close=False))
        for part in (b"\r", b"\n", b"\r\n"):
            link.connection.data_received(part)
            await link.run(30, KIB)
        assert link.connection.is_idle
    link.connection.data_received(b"\r\n")  # it does not extend the idle timeout
    await link.run(32, KIB)
    assert link.is_closed
    assert link.written.count(b"HTTP/1.1 ") == link.written.count(b"HTTP/1.1 200 ") == 2
