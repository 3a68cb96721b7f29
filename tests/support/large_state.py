"""Three real servers with a large state that was prepared offline, for tests and benchmarks.

    prepare_state(path, keys=200_000)
    with LargeCluster(directory, path) as cluster:
        with cluster.phase("replace a server"):
            cluster.add_server(replaces=cluster.followers()[0])

The cluster is set up as the manual recommends: it denies by default, and clients use an agent's HTTP API with
restricted tokens. A writer runs all the time.
"""

import hashlib
import json
import os
import random
import re
import resource
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from coordd.client import HttpClient
from coordd.errors import CoorddError
from coordd.messages import levels
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, Command, KvPut, RaiseFeatureLevel
from coordd.messages.entry import encode_configuration
from coordd.processes.children import clean_environment
from coordd.server.peers.foreign_clusters import new_cluster_id
from coordd.state.machine import Machine
from coordd.storage.files import FILE_MODE, sync_path
from coordd.storage.log_store import LogStore
from coordd.storage.snapshot_store import SnapshotStore
from coordd.types import Base, Configuration, HardState, LogWrite, Member
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.launchers import python_command
from tests.support.state.harness import entry, hashed
from tests.support.waiting import wait_for

MIB = 1 << 20
VALUE_BYTES = 10_000
HALVES = ("data/kept/", "data/deleted/")
"""Prefixes of the prepared keys. Their rows alternate in the file."""
MEMORY_CAP = 1024 * MIB
PHASE_TIMEOUT_S = 900.0
RULES = {
    "application": {
        "key_prefix": {"data/": "write"},
        "lock_prefix": {"data/": "write"},
        "session_prefix": {"": "write"},
    },
    "agent": {"node_prefix": {"": "write"}, "service_prefix": {"": "read"}},
    "operator": {"operator": "write"},
    "backup": {"acl": "write"},
}
"""The policy of each restricted token, by its secret."""
MANAGEMENT = "management"

_TERM = 2
_BATCH = 2_000
_CAP_MEMORY = f"import resource; resource.setrlimit(resource.RLIMIT_DATA, ({MEMORY_CAP}, {MEMORY_CAP}))"
"""Unlike a cgroup, this needs no privileges. It counts allocated memory even if it is not resident, but not the
kernel's page cache."""


def prepare_state(path: Path, keys: int) -> None:
    """Write a state file with the tokens of `RULES`, and random values under keys in random order."""
    machine, rng = Machine.open(str(path)), random.Random(1)

    def apply(commands: list[Command]) -> None:
        machine.apply(machine.applied + 1, [(_TERM, entry(command)) for command in commands])
        machine.checkpoint()

    apply([RaiseFeatureLevel(_TERM, int(levels.SUPPORTED)), AclBootstrap("root", hashed(MANAGEMENT))])
    for name, rules in RULES.items():
        apply([AclPutPolicy(name, json.dumps(rules)), AclPutToken(f"{name}-accessor", hashed(name), (name,))])
    for first in range(0, keys, _BATCH):
        numbers = range(first, min(keys, first + _BATCH))
        apply([KvPut(_random_key(HALVES[number % 2], number), rng.randbytes(VALUE_BYTES)) for number in numbers])
    assert machine.row_counts["kv"] == keys
    machine.close()


def _random_key(prefix: str, number: int) -> str:
    return prefix + hashlib.sha256(b"%d" % number).hexdigest()[:32]


@dataclass
class Phase:
    """Measurements of one operation on the cluster."""

    name: str
    seconds: float = 0.0
    writes: int = 0
    longest_write_s: float = 0.0
    new_terms: int = 0
    disk_bytes: dict[str, int] = field(default_factory=dict)
    """The peak size of each server's data directory."""

    def __str__(self) -> str:
        disk = ", ".join(f"{name} {size // MIB}" for name, size in self.disk_bytes.items())
        return (
            f"{self.name:20} {self.seconds:6.1f} s, {self.new_terms} new terms, longest of {self.writes} writes"
            f" {self.longest_write_s:.2f} s, peak MiB on disk: {disk}"
        )


class LargeCluster(ServerCluster):
    """Servers that each start from a copy of `state`, and have `MEMORY_CAP` bytes of memory."""

    def __init__(self, directory: Path, state: Path, writes_per_s: float = 20.0, **storage: int) -> None:
        """`storage` has settings for that section. All others are the defaults."""
        super().__init__(directory, fails_nodes=True)
        self.settings["storage"] = storage
        self.configure()
        self.written: list[str] = []
        """The keys of the writer's acknowledged writes."""
        self.failed_writes: list[CoorddError] = []
        self.peak_memory: dict[str, int] = {}
        """The peak resident bytes of each server, as of the end of the last phase."""
        self._state = state
        self._write_interval = 1 / writes_per_s
        self._phase = Phase("")
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=work, daemon=True) for work in (self._write, self._sample_disks)]
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.callback(self._delete_large_files)
            stack.push(super().__exit__)
            self._install_state()
            self.start(preload=[_CAP_MEMORY])
            for server in self.servers:
                self._wait_for_start(server)
            self.leader()
            self.agent = stack.enter_context(AgentProcess(self, "a"))
            (token_file := self.agent.directory / "token").touch(FILE_MODE)
            token_file.write_text("agent")
            self.agent.configure(f'token_file = "{token_file}"')
            self.agent.start()
            for thread in self._threads:
                thread.start()
            stack.callback(self.stop_writing)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: Any) -> None:
        self._stack.__exit__(*exception)

    def _delete_large_files(self) -> None:
        """Leave the logs, since pytest keeps the directories of several runs."""
        for path in list(self.directory.rglob("*")):
            if path.name != "log" and path.stat().st_size > MIB:
                path.unlink()

    def _install_state(self) -> None:
        """Make each data directory look as if its server had just installed a snapshot."""
        logs = [LogStore.open(server.data, server.name) for server in self.servers]
        members = tuple(
            Member(log.identity.server, server.raft_address, server.client_address, server.public_key, voter=True)
            for server, log in zip(self.servers, logs, strict=True)
        )
        configuration = Configuration(new_cluster_id(time.time()), self.name, members)
        name = SnapshotStore(self.directory).new_name(0)
        first, *others = paths = [server.data / name for server in self.servers]
        shutil.copyfile(self._state, first)
        machine = Machine.open(str(first))
        machine.apply(index := machine.applied + 1, [(_TERM, encode_configuration(configuration))])
        machine.close()
        for path in others:
            shutil.copyfile(first, path)
        for path, log in zip(paths, logs, strict=True):
            path.chmod(FILE_MODE)
            sync_path(path)
            log.join(configuration.cluster_id)
            log.write([LogWrite(1, HardState(_TERM), None)])
            log.install(Base(index, _TERM, 1, configuration, index, name))
            log.close()

    def _wait_for_start(self, server: ServerProcess) -> None:
        def is_ready() -> bool:
            server.check_alive()
            return "event=ready" in server.log

        wait_for(is_ready, f"{server.name} to verify its state", timeout_s=PHASE_TIMEOUT_S)
        assert resource.prlimit(server.pid, resource.RLIMIT_DATA) == (MEMORY_CAP, MEMORY_CAP)

    # --- operations ---

    def client(self, only: ServerProcess | None = None, timeout: float = 60.0, token: str = "") -> Any:
        return super().client(only, timeout, token or MANAGEMENT)

    def info(self, server: ServerProcess, token: str = "", timeout: float = 2.0) -> dict[str, Any] | None:
        return super().info(server, token or MANAGEMENT, timeout)

    def application(self) -> HttpClient:
        return HttpClient(self.agent.http, token="application")

    def coordctl(self, token: str, *arguments: str | Path) -> str:
        """Run a command that must succeed, and return its output."""
        environment = clean_environment(self.directory, COORD_HTTP=self.agent.http, COORD_TOKEN=token)
        environment["PYTHONPATH"] = os.environ.get("PYTHONPATH", "")
        command = python_command("coordctl", [str(argument) for argument in arguments])
        result = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=PHASE_TIMEOUT_S, check=False
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    def add_server(self, replaces: ServerProcess | None = None) -> ServerProcess:
        """Add a server, and wait until it is a voter. `replaces` is killed first, and loses its disk."""
        if replaces is not None:
            replaces.kill()
            self.servers.remove(replaces)
            replaces.data.rename(self.directory / f"lost-{replaces.name}")  # deleting it would load the shared disk
        name = f"s{1 + max(int(server.name[1:]) for server in [*self.servers, *filter(None, [replaces])])}"
        server = self.join(name, preload=[_CAP_MEMORY])
        self._wait_for_start(server)
        options = ["--raft", server.raft_address, "--client", server.client_address]
        options += [f"--public-key={server.public_key}", *(["--replaces", replaces.name] if replaces else [])]
        self.coordctl("operator", "operator", "raft", "add-peer", name, *options)

        def has_joined() -> bool:
            members = self.members()
            return members[name].voter and len(members) == len(self.servers)

        wait_for(has_joined, f"{name} to become a voter", timeout_s=PHASE_TIMEOUT_S)
        return server

    def wait_for_free_space(self) -> None:
        """Wait until no server's state file has more free pages than it would keep."""

        def is_returned() -> bool:
            sizes = [(each["state_bytes"], each["state_used_bytes"]) for each in map(self.metrics, self.servers)]
            return all(size <= used * 5 // 4 + 4 * MIB for size, used in sizes)

        wait_for(is_returned, "the free space to be returned", timeout_s=PHASE_TIMEOUT_S)

    # --- measurements ---

    def term(self) -> int:
        return max(int(self.metrics(server)["term"]) for server in self.servers)

    @contextmanager
    def phase(self, name: str) -> Iterator[Phase]:
        """Measure the block, and print the result."""
        term, began = self.term(), time.monotonic()
        self._phase = phase = Phase(name)
        yield phase
        phase.seconds, phase.new_terms = time.monotonic() - began, self.term() - term
        count = len(self.written) + len(self.failed_writes)
        wait_for(lambda: len(self.written) + len(self.failed_writes) > count, "the pending write")
        self._phase = Phase("")
        for server in self.servers:
            (kib,) = re.findall(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{server.pid}/status").read_text())
            self.peak_memory[server.name] = int(kib) * 1024
        print(phase, flush=True)

    def stop_writing(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _write(self) -> None:
        rng, due = random.Random(2), time.monotonic()
        with self.application() as client:
            while not self._stopping.wait(due - time.monotonic()):
                key, began = _random_key("data/written/", rng.getrandbits(64)), time.monotonic()
                try:
                    client.kv_put(key, rng.randbytes(VALUE_BYTES))
                    self.written.append(key)
                except CoorddError as error:
                    self.failed_writes.append(error)
                self._phase.writes += 1
                self._phase.longest_write_s = max(self._phase.longest_write_s, time.monotonic() - began)
                due = began + self._write_interval

    def _sample_disks(self) -> None:
        while not self._stopping.wait(0.25):
            peaks = self._phase.disk_bytes
            for server in list(self.servers):
                with suppress(FileNotFoundError):
                    size = sum(path.stat().st_blocks * 512 for path in server.data.iterdir())
                    peaks[server.name] = max(peaks.get(server.name, 0), size)
