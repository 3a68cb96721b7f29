"""Runs the product's `Daemon` as events of the schedule, on virtual sockets and without threads."""

import contextlib
import math
import shutil
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar, cast

from coordd.errors import CoorddError
from coordd.processes.log_output import Log
from coordd.processes.sd_notify import ServiceManager
from coordd.server.consensus.node import Node
from coordd.server.daemon import Daemon
from coordd.server.settings import ServerSettings
from coordd.settings.environment import SERVER, load_settings
from coordd.storage.writer import Job, LogWriter
from coordd.transport.security import KeyPair
from coordd.types import ServerId
from tests.correctness.sim.agents.connections import VirtualClientSocket
from tests.correctness.sim.agents.peers import VirtualPeerSockets
from tests.correctness.sim.agents.switch import Route, Switch
from tests.correctness.sim.agents.tcp import Endpoint
from tests.correctness.sim.randomness import SeededRandom

_LATENCY_S = 0.0005
"""The delay between an event and the loop iteration or the job that handles it."""

OnLog = Callable[[str, str, dict[str, object]], None]
"""Called with the level, the event and the fields of a log line."""


class _WouldBlockError(Exception):
    """Leaves `Daemon.run` at its first poll. The schedule runs the iterations from then on."""


class ServerProcess:
    """One server process, from its start to its exit. The constructor raises what `Daemon` raises."""

    current: ClassVar[ServerProcess | None] = None
    """The process whose code is running. The virtual sockets and threads belong to it."""

    def __init__(self, config: Path, ip: str, switch: Switch, rng: SeededRandom, on_log: OnLog) -> None:
        self.ip = ip
        self.switch = switch
        self.rng = rng
        self.up = True
        self.started_at = switch.schedule.now
        self.ready: set[object] = set()
        """The sockets and the wake-up that the next iteration finds readable."""
        self.on_iteration: Callable[[], None] = lambda: None
        self.settings = load_settings(ServerSettings, config, SERVER, {})
        self._on_log = on_log
        self._due_at = math.inf
        with self._running():
            self._daemon = Daemon(self.settings, cast(Log, _Log(on_log)), lambda: self.settings, ServiceManager({}))
            with contextlib.suppress(_WouldBlockError):
                self._daemon.run()
        self._iterate_after(_LATENCY_S)

    @classmethod
    def get_current(cls) -> ServerProcess:
        assert cls.current is not None, "only a server may use this"
        return cls.current

    @property
    def node(self) -> Node:
        return self._daemon._node

    @property
    def id(self) -> ServerId:
        return self.node.raft.replica.me

    @property
    def cluster_id(self) -> str:
        """Return the id in the server's configuration, or "" if it has none."""
        return self.node.configuration.cluster_id if self.node.configuration else ""

    def terminate(self) -> None:
        """Begin a shutdown, as SIGTERM does."""
        with self._running():
            self._daemon.stop()

    def kill(self) -> None:
        """Exit as after SIGKILL: the data directory stays as it is now."""
        data_dir = self.settings.data_dir
        saved = shutil.copytree(data_dir, data_dir.with_name("saved"))
        self.discard()
        shutil.rmtree(data_dir)
        saved.rename(data_dir)

    def discard(self) -> None:
        """Exit at once, and close the files."""
        self.up = False
        with self._running():
            self._daemon.close()

    def wake(self, source: object) -> None:
        self.ready.add(source)
        self._iterate_after(_LATENCY_S)

    def run_later(self, job: Callable[[], None]) -> None:
        """Run a job of another thread, unless the process has exited by then."""

        def run() -> None:
            if self.up:
                with self._running():
                    job()

        self.switch.schedule.after(_LATENCY_S, run)

    def bound(self, address: str) -> str:
        """Return the address at which others reach a socket that is bound to all interfaces."""
        return f"{self.ip}:{address.rpartition(':')[2]}"

    @contextlib.contextmanager
    def _running(self) -> Iterator[None]:
        ServerProcess.current = self
        try:
            yield
        finally:
            ServerProcess.current = None

    def _iterate_after(self, delay: float) -> None:
        if (due_at := self.switch.schedule.now + delay) < self._due_at:
            self._due_at = due_at
            self.switch.schedule.at(due_at, self._iterate, due_at)

    def _iterate(self, due_at: float) -> None:
        if not self.up or due_at != self._due_at:
            return
        daemon, ready = self._daemon, self.ready
        self._due_at, self.ready = math.inf, set()
        try:
            with self._running():
                daemon._loop.run_once(ready)
                has_finished = daemon._stopping_since is not None and daemon._finished(daemon._stopping_since)
                self._iterate_after(max(_LATENCY_S, daemon._sleep()))
        except CoorddError as error:
            self._on_log("error", "stopped", {"reason": str(error)})
            has_finished = True
        if has_finished:
            self.discard()
            return
        for socket in cast(Any, (daemon._peer_sockets, daemon._client_socket)):
            if socket.buffered:
                self.wake(socket)
        self.on_iteration()


class _Log:
    def __init__(self, on_log: OnLog) -> None:
        self._on_log = on_log

    def __getattr__(self, level: str) -> Callable[..., None]:
        return lambda event, **fields: self._on_log(level, event, fields)


# --- sockets ----------------------------------------------------------------------------------------------------------


class Gate:
    def __init__(self, context: object, refused: Callable[[str, str], None], *limits: object) -> None:
        self.accepted: frozenset[str] = frozenset()
        self.admitted = 0
        self.guard = SimpleNamespace(disconnects=0)
        self.peers: PeerSockets | None = None
        self._refused = refused
        self._logged: set[str] = set()

    def accept(self, keys: Iterable[str]) -> None:
        self.accepted = frozenset(keys)
        if self.peers is not None:
            self.peers.accept(self.accepted)

    def refuse(self, key: str) -> None:
        if key not in self._logged:
            self._logged.add(key)
            self._refused("raft", key)

    def close(self) -> None:
        pass


class PeerSockets(VirtualPeerSockets):
    """Also reports failed handshakes and the addresses of peers, from which servers learn of moves."""

    def __init__(self, context: object, pair: KeyPair, address: str, gate: Gate) -> None:
        process = ServerProcess.get_current()
        super().__init__(
            process.switch,
            process.ip,
            process.bound(address),
            pair.public,
            process.rng.branch("peers"),
            lambda: process.wake(self),
            lambda: False,
        )
        self.gate, gate.peers = gate, self
        self.accept(gate.accepted)
        self._refused: set[ServerId] = set()
        self._hosts: dict[str, str] = {}

    def open_endpoint(self, route: Route, key: str, rng: SeededRandom) -> Endpoint:
        self._hosts[key] = route.source
        return super().open_endpoint(route, key, rng)

    def host_of(self, key: str) -> str:
        return self._hosts.get(key, "")

    def on_refused(self, peer_key: str, listener: VirtualPeerSockets) -> None:
        self._refused.add(ServerId(peer_key))
        if listener.key == peer_key:
            cast(PeerSockets, listener).gate.refuse(self.key)

    def refused_peers(self) -> frozenset[ServerId]:
        refused, self._refused = self._refused, set()
        return frozenset(refused)


class ClientSocket(VirtualClientSocket):
    """The client port, or the join port. The daemon polls the latter only at its ticks."""

    def __init__(self, pair: KeyPair, address: str, *, wakes: bool) -> None:
        process = ServerProcess.get_current()
        on_readable = (lambda: process.wake(self)) if wakes else (lambda: None)
        super().__init__(process.switch, process.ip, process.bound(address), on_readable, lambda: False)
        self.key = pair.public

    def saw_wrong_secret(self, now: float) -> bool:
        return False


class Poller:
    def register(self, source: object) -> None:
        pass

    unregister = register

    def poll(self, timeout: float) -> set[object]:
        raise _WouldBlockError


class Wakeup:
    def __init__(self) -> None:
        self._process = ServerProcess.get_current()

    def wake(self) -> None:
        self._process.wake(self)

    def clear(self) -> None:
        pass

    close = clear


# --- threads ----------------------------------------------------------------------------------------------------------


class Worker:
    """Replaces `WorkerThread`."""

    def __init__(self, name: str, wake: Callable[[], None]) -> None:
        self._process = ServerProcess.get_current()
        self._wake = wake
        self._done: list[tuple[Callable[[Any], None], Any]] = []

    def run(self, work: Callable[[], Any], then: Callable[[Any], None], failed: Callable[[Exception], None]) -> None:
        def job() -> None:
            try:
                self._done.append((then, work()))
            except Exception as error:
                self._done.append((failed, error))
            self._wake()

        self._process.run_later(job)

    def run_once(self) -> None:
        while self._done:
            deliver, result = self._done.pop(0)
            deliver(result)

    def close(self) -> None:
        pass


class Writer(LogWriter):
    """The product's log writer, whose thread exits at once. Its jobs are events of the schedule."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._process = ServerProcess.get_current()
        self._in_use = False

    def _run(self) -> None:
        pass

    def submit(self, job: Job) -> None:
        super().submit(job)
        self._process.run_later(self._run_jobs)

    def close(self, timeout: float = 0.0) -> bool:
        self._run_jobs()
        self._store.close()
        return True

    def _run_jobs(self) -> None:
        while self._jobs and (group := self._next()):
            self._do(group)
            self._upkeep()
        self._in_use = False
