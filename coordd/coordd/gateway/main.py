"""Run a server's gateway: `python -m coordd.gateway.main DESCRIPTOR CACHE_FILE [LOG_FORMAT LOG_LEVEL]`.

DESCRIPTOR is one end of a pipe to the server. The process exits when the server closes the other
end or dies. CACHE_FILE belongs to `stale_cache.py`.

Any client may send a request; the remote datacenter authorizes its token. The server limits the
number of requests (`server/gateway.py`), and they are decoded here, never on its loop. A malformed
response fails only its own request. A write whose response is lost fails with `outcome-unknown`.
"""

import asyncio
import contextlib
import logging
import os
import signal
import socket
import sys
import threading
import time
from pathlib import Path

import msgspec

from coordd.errors import ConflictError, CoorddError, InternalError, InvalidError, NoPathError, RequestError
from coordd.gateway import failover
from coordd.gateway.addresses import AddressAnnouncer
from coordd.gateway.local_server import LocalServer
from coordd.gateway.mirror import Mirror
from coordd.gateway.stale_cache import StaleCache
from coordd.gateway.wan_link import NO_PATH, WanLink
from coordd.messages import gateway
from coordd.messages.client import Body, Error, Read, ReplyBody
from coordd.messages.codec import unwrap_forwarded
from coordd.messages.datacenter import Elsewhere
from coordd.messages.query import KvList, ReadTransaction
from coordd.messages.reasons import UNREADABLE_REQUEST, reply_of
from coordd.processes.log_output import open_log
from coordd.transport.pipe import Pipe, wait_for_hangup

_log = logging.getLogger(__name__)

_REPORT_S = 1.0
_SAVE_S = 10.0
_GRACE_S = 5.0
_encoder = msgspec.msgpack.Encoder()


class Gateway:
    def __init__(self, pipe: Pipe, cache: StaleCache) -> None:
        self._pipe = pipe
        self._cache = cache
        self.server = LocalServer(pipe)
        self._links: dict[str, WanLink] = {}
        self._invalid: dict[str, gateway.LinkStatus] = {}
        """Datacenters that have no link, because their address or key is invalid."""
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._ended = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(pipe.poll_target, self._receive)

    async def run(self) -> None:
        background = [
            self._loop.create_task(work)
            for work in (Mirror(self.server, self._links).run(), AddressAnnouncer(self.server, self._links).run())
        ]
        try:
            await self._serve()
        finally:
            for task in background:
                task.cancel()

    async def _serve(self) -> None:
        reported: list[bool] = []
        saved_at = time.monotonic()
        while not self._ended.is_set():
            self._report_links()
            self._cache.tick()
            if time.monotonic() - saved_at >= _SAVE_S:
                self._cache.save()
                saved_at = time.monotonic()
            for _ in range(10):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_REPORT_S / 10):
                        await self._ended.wait()
                up = [link.up for link in self._links.values()]
                if up != reported:
                    reported = up
                    break  # the server must learn at once that a link is down or up
        self._cache.save()

    def _receive(self) -> None:
        for frame in self._pipe.receive():
            message = gateway.to_gateway.decode(frame)
            if isinstance(message, gateway.Configure):
                self.server.leads = message.leads
                self._configure(message.joined)
            elif isinstance(message, gateway.GatewayReply):
                self.server.handle_reply(message)
            elif isinstance(message, gateway.Forget):
                if task := self._tasks.get(message.number):
                    task.cancel()
            else:
                task = self._tasks[message.number] = self._loop.create_task(self._answer(message))
                task.add_done_callback(lambda _, number=message.number: self._tasks.pop(number))  # type: ignore[misc]
        if self._pipe.ended:
            self._loop.remove_reader(self._pipe.poll_target)
            self._ended.set()

    def _configure(self, joined: tuple[gateway.Joined, ...]) -> None:
        wanted = {datacenter.name: datacenter for datacenter in joined}
        for name, link in list(self._links.items()):
            new = wanted.get(name)
            if new is not None and _can_keep(link, new):
                link.joined = new
            else:
                self._cache.detach(link)
                self._links.pop(name).close()
        self._invalid = {}
        for name, datacenter in wanted.items():
            if name not in self._links:
                try:
                    self._links[name] = WanLink(datacenter)
                except CoorddError as error:  # an invalid address or key must not stop the other links
                    self._invalid[name] = gateway.LinkStatus(
                        name, up=False, round_trip_us=0, contact_ms=-1, fault=str(error), servers=()
                    )

    async def _answer(self, request: gateway.Forward) -> None:
        message: gateway.Answer | gateway.Failed
        try:
            reply = await self._reply(request)
            message = gateway.Answer(request.number, msgspec.Raw(_encoder.encode(reply)))
        except Exception as error:
            message = gateway.Failed(request.number, _error(error))
        self._send(message)

    async def _reply(self, request: gateway.Forward) -> ReplyBody:
        link = self._links.get(request.datacenter)
        if link is None:
            raise NoPathError(NO_PATH)
        body: Body | None = unwrap_forwarded(Elsewhere(request.datacenter, request.body))
        if body is None:
            text = "the forwarded request is unreadable, or is itself addressed to another datacenter"
            raise InvalidError(text, reason=UNREADABLE_REQUEST)
        if not request.service:
            return await self._forward(link, body, request.token, request)
        read, authorizer = failover.request(request, body)
        return failover.filtered(await self._forward(link, read, link.joined.token, request), authorizer)

    async def _forward(self, link: WanLink, body: Body, token: str, request: gateway.Forward) -> ReplyBody:
        budget = request.budget_ms / 1000
        if isinstance(body, Read) and (request.choice is not None or body.consistency == "stale"):
            try:
                return await self._cache.read(link, body, token, budget, request.choice)
            except ConflictError:  # a list's changes, and keys that span Raft groups, are read without a subscription
                if not isinstance(body.query, KvList | ReadTransaction):
                    raise
        return await link.forward(body, token, budget)

    def _report_links(self) -> None:
        self._send(gateway.StatusReport((*(link.state for link in self._links.values()), *self._invalid.values())))

    def _send(self, message: gateway.FromGateway) -> None:
        self._pipe.send(gateway.encode_gateway(message))
        if self._pipe.unsent:
            self._loop.add_writer(self._pipe.poll_target, self._flush)

    def _flush(self) -> None:
        self._pipe.flush()
        if not self._pipe.unsent:
            self._loop.remove_writer(self._pipe.poll_target)


def _can_keep(link: WanLink, new: gateway.Joined) -> bool:
    """Return whether the link can stay open. While it is up, its client tracks the servers
    automatically."""
    old, cluster_id = link.joined, link.cluster_id
    return (cluster_id, old.token) == (new.cluster_id or cluster_id, new.token) and (
        link.up or old.servers == new.servers
    )


def _error(error: Exception) -> Error:
    if isinstance(error, RequestError):
        return reply_of(error)
    if isinstance(error, CoorddError):
        return Error("error", str(error))
    _log.error("gateway: %r", error)
    return Error(InternalError.code, "internal error of the gateway: see the server's log")


async def serve(end: socket.socket, cache_file: Path) -> None:
    await Gateway(Pipe(end), StaleCache(cache_file)).run()


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # The server has priority for CPU and memory.
    os.nice(5)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("500", encoding="ascii")
    open_log(*sys.argv[3:5] or ["text"])
    end = int(sys.argv[1])
    threading.Thread(target=_exit_with_server, args=(end,), daemon=True).start()
    asyncio.run(serve(socket.socket(fileno=end), Path(sys.argv[2])))


def _exit_with_server(end: int) -> None:
    """Exit a few seconds after the server, even if the event loop hangs."""
    wait_for_hangup(end)
    time.sleep(_GRACE_S)
    os._exit(1)


if __name__ == "__main__":
    main()
