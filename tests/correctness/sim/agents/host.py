"""A host with a real agent, which has its own event loop and data directory."""

import asyncio
import json
import shutil
import socket
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, cast

import dnslib

from coordd.client.aio import AsyncClient
from coordd_agent.agent import Agent
from coordd_agent.deps import Deps
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.connection.wire import Message, message_class
from coordd_agent.settings import AgentSettings
from tests.correctness.sim.agents import http
from tests.correctness.sim.agents.connections import VirtualClientSocket, VirtualConnector
from tests.correctness.sim.agents.grpc import Call
from tests.correctness.sim.agents.loop import VirtualLoop
from tests.correctness.sim.agents.sockets import LOOPBACK, DatagramSocket, Listener
from tests.correctness.sim.agents.switch import Switch
from tests.correctness.sim.randomness import SeededRandom

DNS_TIMEOUT_S = 5.0
_POLL_S = 0.005
_METHODS = {method.name: method for method in METHODS}


class SimulatedHost:
    """Requests to the agent raise ConnectionError while it is down, and wait while it is paused."""

    def __init__(
        self, settings: AgentSettings, switch: Switch, rng: SeededRandom, on_error: Callable[[BaseException], None]
    ) -> None:
        """`on_error` gets the exceptions that the agent does not handle."""
        self.name = settings.node
        self.settings = settings
        """Changes take effect at the next `start` or reload."""
        self.up = False
        self.starts = 0
        self.started_at = 0.0
        self.agent: Agent
        self.loop: VirtualLoop
        self.listeners: dict[str, Listener] = {}
        """The TCP listeners, by address."""
        self.udp: DatagramSocket
        self._switch = switch
        self._rng = rng
        self._on_error = on_error
        self._clients: list[AsyncClient] = []

    # --- the process --------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the agent, and wait until it serves requests."""
        assert not self.up
        self.up, self.starts = True, self.starts + 1
        self.loop = VirtualLoop(self._switch.schedule)
        self.started_at = self.loop.time()
        self.loop.set_exception_handler(
            lambda loop, context: self._on_error(context.get("exception") or RuntimeError(context["message"]))
        )
        self._stop, ready = asyncio.Event(), asyncio.Event()
        self._main = self.loop.create_task(self._run(ready.set))
        await ready.wait()

    async def _run(self, ready: Callable[[], None]) -> None:
        deps = Deps(
            connector=VirtualConnector(self._switch, self.name),
            bind_dns=self._bind_dns,
            bind_http=self._listen,
            bind_etcd=lambda etcd: self._listen(etcd.address) if etcd.address else None,
            bind_local=partial(VirtualClientSocket.on_path, self._switch, self.name),
            rng=self._rng.branch(self.starts),
        )
        try:
            self.agent = Agent(self.settings, lambda: self.settings, deps)
            while successor := await self.agent.run(self._stop, ready):
                self.agent = successor
        except Exception as error:
            self._on_error(error)
        finally:
            ready()

    def _listen(self, address: str) -> socket.socket:
        self.listeners[address] = Listener(address)
        return cast(socket.socket, self.listeners[address])

    def _bind_dns(self, address: str) -> tuple[socket.socket, socket.socket]:
        self.udp = DatagramSocket(address)
        return cast(socket.socket, self.udp), self._listen(address)

    def pause(self) -> None:
        """Freeze the agent, as SIGSTOP does."""
        self.loop.pause()

    def resume(self) -> None:
        self.loop.resume()

    async def stop(self) -> None:
        """Shut the agent down, as SIGTERM does."""
        self.resume()
        self._stop.set()
        await self._wait_for_exit()

    async def kill(self) -> None:
        """Kill the agent, as SIGKILL does: its data directory stays as it is now."""
        data_dir = self.settings.data_dir
        saved = shutil.copytree(data_dir, data_dir.with_name("saved"))
        self.resume()
        self._main.cancel()
        await self._wait_for_exit()
        shutil.rmtree(data_dir)
        saved.rename(data_dir)

    async def _wait_for_exit(self) -> None:
        while not self._main.done():  # noqa: ASYNC110  a task of another loop can't be awaited
            await asyncio.sleep(_POLL_S)
        for listener in (self.udp, *self.listeners.values()):
            listener.close()
        while tasks := asyncio.all_tasks(self.loop):
            for task in sorted(tasks, key=hash):
                task.cancel()
            await asyncio.sleep(_POLL_S)
        self.loop.close()
        self.up = False

    async def close(self) -> None:
        for client in self._clients:
            client.close()
        if self.up:
            await self.kill()

    # --- requests -----------------------------------------------------------------------------------------------------

    def client(self, token: str = "", **options: Any) -> AsyncClient:
        """Return a client on the agent's local socket. It is closed with the cluster."""
        connector = VirtualConnector(self._switch, self.name)
        self._clients.append(
            AsyncClient(agent=str(self.settings.local_socket), token=token, connector=connector, **options)
        )
        return self._clients[-1]

    def listener(self, ip: str, port: int) -> Listener:
        """Return the agent's listener on a TCP port. Raises: ConnectionRefusedError."""
        if (listener := self.listeners.get(f"{ip}:{port}")) is None:
            raise ConnectionRefusedError
        return listener

    async def dns(self, name: str, kind: str = "A") -> dnslib.DNSRecord:
        """Send a DNS query over UDP. Raises: TimeoutError."""
        async with asyncio.timeout(DNS_TIMEOUT_S):
            return dnslib.DNSRecord.parse(await self.udp.exchange(bytes(dnslib.DNSRecord.question(name, kind).pack())))

    async def resolve(self, name: str, kind: str = "A") -> list[str]:
        """Return the sorted answers to a DNS query."""
        return sorted(str(record.rdata) for record in (await self.dns(name, kind)).rr)

    async def http(
        self,
        method: str,
        target: str,
        body: object = b"",
        *,
        token: str = "",
        headers: Mapping[str, str] | None = None,
        source: str = LOOPBACK,
    ) -> http.Response:
        """Send a request to the HTTP API. A body other than bytes is sent as JSON."""
        assert self.settings.http is not None
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        fields = {**({"X-Consul-Token": token} if token else {}), **(headers or {})}
        return await http.request(self.listeners[self.settings.http.address], method, target, content, fields, source)

    def grpc(self, method: str, token: str = "") -> Call:
        """Begin a call of etcd's API, such as `etcdserverpb.Watch/Watch`."""
        return Call(self.listeners[self.settings.etcd.address], method, token)

    async def etcd(self, method: str, token: str = "", /, **fields: Any) -> Message:
        """Call a unary method, as in `etcd("etcdserverpb.KV/Range", key=b"a")`. Raises: GrpcError."""
        with self.grpc(method, token) as call:
            request = _METHODS[method].request
            call.send(message_class(request)(**fields).SerializeToString(), last=True)
            return message_class(request.replace("Request", "Response")).FromString(await call.receive())
