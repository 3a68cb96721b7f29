"""Sends requests as bytes to a whole agent on virtual time, whose cluster denies by default."""

import asyncio
import concurrent.futures
import contextlib
import queue
import threading
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from typing import Any, NamedTuple

import httptools

from coordd.access.rules import RESOURCES
from coordd.messages.client import Error
from coordd.messages.codec import decode_reply
from coordd.messages.keyspace import SetHistory
from coordd_agent.settings import HttpSettings
from tests.correctness.sim.agents.connections import VirtualConnection
from tests.correctness.sim.agents.grpc import Call, GrpcError
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.loop import VirtualLoop
from tests.correctness.sim.agents.sockets import Stream
from tests.support.costly.requests import Frame, Grpc, Http, Request
from tests.support.waiting import TIMEOUT_S
from tests.unit.agent.support.cluster import UnitCluster

ANONYMOUS, TENANT, OPERATOR = "", "tenant", "operator"
_OWN = {f"{resource}_prefix": {"a": "write"} for resource in RESOURCES}
_RULES = {TENANT: _OWN, OPERATOR: _OWN | {"acl": "write", "operator": "write", "keyring": "write"}}
READ_BYTES = 256_000
"""What uvloop reads from a socket at once."""
WAIT_S = 3.0
"""How long a client waits for a response, or for more of a stream."""
_STEP_S = 0.002


class Outcome(NamedTuple):
    status: str
    """The HTTP status, gRPC code or native error code, or "" if there was no response."""
    text: str = ""

    @property
    def is_denied(self) -> bool:
        is_anonymous = "user name is empty" in self.text
        return self.status in ("401", "403", "denied") or "permission denied" in self.text.lower() or is_anonymous


class _Response:
    """The callbacks of an HTTP parser."""

    def __init__(self) -> None:
        self.text = b""
        self.is_complete = False

    def on_body(self, body: bytes) -> None:
        self.text = self.text or body[:300]

    def on_message_complete(self) -> None:
        self.is_complete = True


def head(request: Http, token: str = "", framing: str = "") -> bytes:
    credentials = {"Authorization" if request.is_etcd else "X-Consul-Token": token} if token else {}
    headers = "".join(f"{name}: {text}\r\n" for name, text in {"Host": "a", **credentials, **request.headers}.items())
    framing = framing or f"Content-Length: {len(request.body)}"
    return f"{request.method} {request.url} HTTP/1.1\r\n{headers}{framing}\r\n\r\n".encode()


class Probe:
    def __init__(self, cluster: UnitCluster, host: SimulatedHost) -> None:
        self.cluster, self.host = cluster, host

    async def send(self, request: Request, token: str = ANONYMOUS) -> Outcome:
        if isinstance(request, Grpc):
            return await self._call(request, token)
        if isinstance(request, Frame):
            return await self._exchange(request.encoded(token))
        body = request.body
        pieces = (body[at : at + READ_BYTES] for at in range(0, len(body), READ_BYTES))
        return await self.http(head(request, token), pieces, is_etcd=request.is_etcd)

    def connect(self, *, is_etcd: bool = False) -> tuple[asyncio.StreamReader, Stream]:
        return self.host.listeners[self.host.settings.etcd.address if is_etcd else HttpSettings().address].connect()

    async def http(self, first: bytes, pieces: Iterable[bytes] = (), *, is_etcd: bool = False) -> Outcome:
        """Send bytes as fast as the agent reads them, until they end or it closes the connection."""
        reader, stream = self.connect(is_etcd=is_etcd)
        parser = httptools.HttpResponseParser(response := _Response())
        with contextlib.closing(stream), contextlib.suppress(TimeoutError):
            stream.write(first)
            for piece in pieces:
                while stream.peer._received and not stream.peer.is_closing():  # noqa: ASYNC110
                    await asyncio.sleep(_STEP_S)
                if stream.peer.is_closing():
                    break
                stream.write(piece)
            async with asyncio.timeout(WAIT_S):
                while not response.is_complete and (data := await reader.read(1 << 20)):
                    parser.feed_data(data)
        return Outcome(str(parser.get_status_code() or ""), response.text.decode(errors="replace"))

    async def _call(self, request: Grpc, token: str) -> Outcome:
        with self.host.grpc(request.method, token) as call:
            try:
                async with asyncio.timeout(WAIT_S):
                    await upload(call, request.message)
                    return Outcome("0", (await call.receive() or b"")[:300].decode(errors="replace"))
            except GrpcError as error:
                return Outcome(str(error.code), error.text)
            except TimeoutError:
                return Outcome("")

    async def stream_frames(self, method: str, frames: Iterable[bytes]) -> Outcome:
        """Send data frames until the call fails."""
        with self.host.grpc(method, TENANT) as call:
            for data in frames:
                call.send_frame(data)
                try:
                    await asyncio.wait_for(call.receive(), _STEP_S)
                except GrpcError as error:
                    return Outcome(str(error.code), error.text)
                except TimeoutError:
                    continue
        return Outcome("")

    async def _exchange(self, frame: bytes) -> Outcome:
        address, cluster = f"ipc://{self.host.settings.local_socket}", self.cluster
        with contextlib.closing(VirtualConnection(cluster.switch, self.host.name, address, cluster.rng)) as connection:
            while not connection.send(frame):  # noqa: ASYNC110
                await asyncio.sleep(_STEP_S)
            for attempt in range(11):
                await asyncio.sleep(_STEP_S * 2**attempt)
                for reply in connection.receive(1):
                    body = decode_reply(reply).body
                    return Outcome(body.code, body.text[:300]) if isinstance(body, Error) else Outcome("ok")
        return Outcome("")

    async def is_running(self) -> bool:
        await asyncio.sleep(0.3)
        return not self.host._main.done()

    async def is_intact(self) -> bool:
        """Return whether the agent still serves requests, and still denies by default."""
        if not await self.is_running():
            return False
        return [(await self.send(Http("GET", "/v1/kv/a-"), token)).status for token in ("", TENANT)] == ["403", "404"]


async def upload(call: Call, message: bytes, *, last: bool = True) -> None:
    """Send a message slowly enough for HTTP/2's flow control."""
    for count, _ in enumerate(call.send_in_steps(message, last=last), 1):
        if not count % 3:
            await asyncio.sleep(_STEP_S / 10)


def _allow_threads(loop: VirtualLoop) -> None:
    """Run the jobs of thread pools, which may wait for the loop, in real threads. A job and the loop take turns."""
    in_this_thread, tasks = loop.run_in_executor, set[asyncio.Task[Any]]()
    calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()

    async def serve(job: concurrent.futures.Future[Any]) -> Any:
        job.add_done_callback(lambda _: calls.put(None))
        while (call := calls.get(timeout=TIMEOUT_S)) is not None:
            before = asyncio.all_tasks(loop)
            call()
            await asyncio.gather(*asyncio.all_tasks(loop) - before, return_exceptions=True)
            await asyncio.sleep(0)  # the result reaches the thread
        return job.result()

    def run(executor: Any, work: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        if executor is None:
            return in_this_thread(executor, work, *arguments)
        tasks.add(task := loop.create_task(serve(executor.submit(work, *arguments))))
        task.add_done_callback(tasks.discard)
        return asyncio.shield(task)

    def call_soon_threadsafe(*call: Any) -> None:
        if threading.current_thread() is threading.main_thread():
            loop.call_soon(*call)
        else:
            calls.put(partial(*call))

    vars(loop).update(run_in_executor=run, call_soon_threadsafe=call_soon_threadsafe)


@contextlib.asynccontextmanager
async def probe() -> AsyncIterator[Probe]:
    async with UnitCluster(tick_s=20.0) as cluster:
        await cluster.enable_acls()
        cluster.state.done(SetHistory(first_use=True))
        for token, rules in _RULES.items():
            await cluster.put_token(token, rules)
        host = await cluster.start_agent("a")
        _allow_threads(host.loop)
        yield Probe(cluster, host)
