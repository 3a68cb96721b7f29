"""A cluster as docs/install.md has it, with an agent: real processes, at ports of its own."""

import os
import random
import re
import shutil
import signal
import sys
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from coordd.client import Client
from coordd.processes.children import TEST_PORTS, ProcessError, clean_environment, hold_port, write_toml
from coordd.transport.security import ClusterSecret, generate, write_key_file
from tests.e2e.cluster import wait_for
from tests.support import fork_server
from tests.support.small_disk import small_disk

PATIENCE = float(os.environ.get("SEAMS_PATIENCE", "30"))
"""Seconds after which what a user waits for counts as missing."""
PORTS = 30
"""Of one site: three for each server, those of its group ten above, those of the agent twenty above."""


def hold_ports(held: ExitStack) -> int:
    """Hold the ports of a site, which lie together, and return the first one."""
    firsts = TEST_PORTS[:-PORTS]
    for first in random.sample(firsts, len(firsts)):
        with suppress(ProcessError), ExitStack() as attempt:
            for port in range(first, first + PORTS):
                hold_port(attempt, range(port, port + 1))
            held.push(attempt.pop_all())
            return first
    raise ProcessError("no ports are free together")


def from_source(program: str, options: list[str]) -> str:
    """Code that runs the program anew, from the PYTHONPATH of its environment."""
    code = f"import sys; from {fork_server.MODULES[program]} import main; sys.exit(main())"
    return f"import os; os.execv({sys.executable!r}, {[sys.executable, '-c', code, *options]})"


class Process:
    """A server or an agent. `source` is the PYTHONPATH of another version."""

    def __init__(self, program: str, config: Path, source: str) -> None:
        self.program, self.config, self.source, self.log = program, config, source, config.with_suffix(".log")
        self.ahead = 0
        """By how many seconds its clock is ahead, or behind."""
        self.log.touch()
        self._log_start = 0
        self._running: fork_server.Program | None = None

    def start(self) -> None:
        known, options = self.log.stat().st_size, ["--config", str(self.config), "--log-format", "json"]
        self._log_start = known
        environment = clean_environment(self.config.parent) | ({"PYTHONPATH": self.source} if self.source else {})
        first = from_source(self.program, options) if self.source else ""
        if self.ahead:
            first = (
                "import time; now, now_ns = time.time, time.time_ns;"
                f"time.time = lambda: now() + {self.ahead}; time.time_ns = lambda: now_ns() + {self.ahead} * 10**9"
            )
        with self.log.open("ab") as log:
            self._running = fork_server.start(self.program, options, environment, stderr=log.fileno(), first=first)
        wait_for(lambda: b'"ready"' in self.log.read_bytes()[known:], f"{self.config.stem} to be ready")

    @property
    def is_running(self) -> bool:
        return self._running is not None

    def log_since_start(self) -> str:
        return self.log.read_bytes()[self._log_start :].decode().rpartition("\n")[0]

    def close(self, number: int = signal.SIGTERM) -> None:
        if self._running is not None:
            self._running.send_signal(number)
            self._running.wait(PATIENCE)
            self._running = None

    def upgrade(self) -> None:
        self.close()
        self.source = ""
        self.start()


def _is_removed(directory: Path) -> bool:
    """Try to remove a server's files. The processes of its Raft groups change them until they exit."""
    shutil.rmtree(directory, ignore_errors=True)
    return not directory.exists()


class Site:
    def __init__(
        self, directory: Path, name: str = "dc1", servers: int = 1, source: str = "", disk_mib: int = 0, expect: int = 0
    ) -> None:
        """`expect` servers bootstrap the cluster, or all. Only they are in `join`, as when it was that small."""
        (directory / "services.d").mkdir(parents=True)
        (directory / "backups").mkdir(mode=0o700)
        self._held = ExitStack()
        if disk_mib:
            self._held.enter_context(small_disk(directory / "s1", disk_mib))
        first_port = hold_ports(self._held)
        self.directory, self.first_port, self.name, self.token = directory, first_port, name, ""
        self.http, self.etcd = (f"http://127.0.0.1:{first_port + more}" for more in (21, 22))
        self.dns = f"127.0.0.1:{first_port + 20}"
        raft, client = (f"127.0.0.1:{first_port + more}" for more in range(2))
        secret, pair = ClusterSecret.generate(), generate()
        for file, text in (("secret", secret), ("token", "")):
            (directory / file).write_text(text)
            (directory / file).chmod(0o600)
        write_key_file(directory / "key", pair)
        self.key, self.seeds = (
            ClusterSecret(secret).pair.public,
            [f"127.0.0.1:{first_port + 3 * n + 2}" for n in range(servers)],
        )
        join = [f"s{number}={seed}" for number, seed in enumerate(self.seeds, 1)]
        found: dict[str, Any] = {"secret_file": "secret", "expect": expect or servers, "join": join[: expect or None]}
        if servers == 1:
            found["bootstrap_wait_ms"] = 0
        seek: dict[str, Any] = {"cluster_key": self.key, "join": self.seeds}
        if source and servers == 1:  # it may know no secrets
            self.key, self.seeds = pair.public, [client]
            one = {"name": "s1", "raft_address": raft, "client_address": client, "public_key": self.key}
            found = {"key_file": "key", "bootstrap": True, "servers": [one]}
            seek = {"servers": [{"address": client, "public_key": self.key}]}
        self.servers = {f"s{number}": self._server(number, found, source) for number in range(1, servers + 1)}
        self.agent = self._agent(seek, source)

    def _server(self, number: int, found: dict[str, Any], source: str) -> Process:
        raft, client, meeting = (f"127.0.0.1:{self.first_port + 3 * number - more}" for more in (3, 2, 1))
        own = {"name": f"s{number}", "data_dir": f"s{number}", "raft_address": raft, "client_address": client}
        own |= {"cluster_name": self.name} | ({"meeting_address": meeting} if "join" in found else {})
        more = {"storage": {"reserve_mib": 1}, "raft": {"compact_after_entries": 20, "trailing_entries": 5}}
        return Process("coordd", write_toml(self.directory / f"s{number}.toml", own | found | more), source)

    def _agent(self, seek: dict[str, Any], source: str) -> Process:
        own = {"node": "h1", "address": "127.0.0.1", "data_dir": "agent", "local_socket": "sock", "token_file": "token"}
        doors = {"http": 21, "etcd": 22}
        more = {name: {"address": f"127.0.0.1:{self.first_port + more}"} for name, more in doors.items()}
        own |= {"services_dir": "services.d", "dns": {"address": self.dns, "datacenter": self.name}}
        return Process(
            "coordd-agent",
            write_toml(self.directory / "agent.toml", own | seek | more | {"sync": {"interval_s": 2}}),
            source,
        )

    def __enter__(self) -> "Site":
        self.start()
        self.agent.start()
        return self

    def __exit__(self, *_: object) -> None:
        for process in (self.agent, *self.servers.values()):
            process.close(signal.SIGKILL)
        self._held.close()

    def start(self) -> None:
        """All servers; returns when one leads."""
        for server in self.servers.values():
            server.start()
        with Client([f"{self.seeds[0]}@{self.key}"], timeout=2 * PATIENCE) as client:
            client.kv_get("none")

    def found_anew(self) -> None:
        """All disks are lost. The servers find each other by the same file, and are another cluster."""
        for name, server in self.servers.items():
            server.close(signal.SIGKILL)
            self.lose(name)
        self.start()

    def lose(self, name: str) -> None:
        """Remove the files of a server that has ended."""
        wait_for(partial(_is_removed, self.directory / name), f"the files of {name} to be removed")

    def found_with_clock(self, ahead: str) -> None:
        """As `force_new_cluster`, while the clocks were wrong. They are right from the next start on."""
        for server in self.servers.values():
            server.ahead = int(ahead)
        self.found_anew()
        for server in self.servers.values():
            server.close()
            server.ahead = 0
        self.start()

    def move(self, name: str) -> None:
        """Give a server another port for clients, which takes effect with its next start."""
        config = self.servers[name].config
        old = f"127.0.0.1:{self.first_port + 3 * int(name[1:]) - 2}"
        config.write_text(config.read_text().replace(f'client_address = "{old}"', f'client_address = "{self.spare}"'))

    def readdress(self, name: str) -> None:
        """Give a server another address for servers and clients, which takes effect with its next start."""
        config = self.servers[name].config
        config.write_text(re.sub(r'((?:raft|client)_address = ")127.0.0.1', r"\g<1>127.0.0.2", config.read_text()))

    @property
    def spare(self) -> str:
        """An address at which nobody listens."""
        return f"127.0.0.1:{self.first_port + 9}"

    def client(self) -> Client:
        return Client(agent=str(self.directory / "sock"), token=self.token, timeout=10)

    def environment(self, token: str = "", straight: bool = False) -> dict[str, str]:
        """For `coordctl`; `straight`: without the agent."""
        servers = ",".join(f"{where}@{self.key}" for where in self.seeds)
        where = {"COORD_SERVERS": servers} if straight else {"COORD_AGENT": str(self.directory / "sock")}
        where |= {"COORD_TOKEN": token} if token else {}
        return clean_environment(self.directory, **where, COORD_DNS_ADDRESS=self.dns)
