"""A datacenter with a shared secret: real servers and an agent, on a block of ports."""

import re
import shutil
import signal
import uuid
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from coordd.client import Client
from coordd.messages.client import BootstrapRequest, Ok, Servers, ServersRequest
from coordd.processes.children import clean_environment, write_toml
from coordd.testing.programs import LocalProgram
from coordd.transport.security import ClusterSecret, generate, write_key_file
from tests.support.cluster import hold_port_block
from tests.support.launchers import python_launcher, shift_clock
from tests.support.server.builders import expect
from tests.support.small_disk import small_disk
from tests.support.waiting import TIMEOUT_S, wait_for, wait_until_ready

PORTS = 30
"""The size of the block: three ports for each server, a Raft group's at offset 10, and the agent's at offset 20."""


class Process(LocalProgram):
    """A server or an agent with an existing configuration file."""

    role = "process"

    def __init__(self, config: Path, source: str) -> None:
        super().__init__(config.parent, config.stem)
        self.config, self.log_file = config, config.with_suffix(".log")
        self.source = source
        """The PYTHONPATH of another version, or "" for this one."""
        self.clock_offset_s = 0
        self.should_run = False
        self.variables: dict[str, str] = {}
        """Settings that an earlier release would refuse in its file."""

    def start(self) -> None:
        preload = [shift_clock(self.clock_offset_s)] if self.clock_offset_s else []
        environment = clean_environment(self.directory) | ({} if self.source else self.variables)
        self.launcher = python_launcher(environment, preload=preload, source=self.source)
        super().start()
        self.should_run = True
        self.wait_ready(TIMEOUT_S)

    def close(self, number: int = signal.SIGTERM) -> None:
        """Send a signal, and fail unless the process exits in time."""
        if self.should_run:
            self.process.send_signal(number)
            self.process.wait(TIMEOUT_S)
            self.should_run = False

    def upgrade(self) -> None:
        self.close()
        self.source = ""
        self.start()


class ServerProcess(Process):
    command = "coordd"


class AgentProcess(Process):
    command = "coordd-agent"


def _is_removed(directory: Path) -> bool:
    """Try to remove a server's files. The processes of its Raft groups change them until they exit."""
    shutil.rmtree(directory, ignore_errors=True)
    return not directory.exists()


class Datacenter:
    def __init__(
        self,
        directory: Path,
        name: str = "dc1",
        servers: int = 1,
        source: str = "",
        disk_mib: int = 0,
        expect: int = 0,
        *,
        as_installed: bool = False,
    ) -> None:
        """The first `expect` servers, or all, bootstrap the cluster and are listed in `join`. With `as_installed`, they
        wait for the command and have an initial token, as in docs/install.md."""
        (directory / "services.d").mkdir(parents=True)
        (directory / "backups").mkdir(mode=0o700)
        self._held = ExitStack()
        if disk_mib:
            self._held.enter_context(small_disk(directory / "s1", disk_mib))
        first_port = hold_port_block(self._held, range(PORTS))
        self.directory, self.first_port, self.name = directory, first_port, name
        self._initial_token = self.token = str(uuid.uuid4()) if as_installed else ""
        self.http, self.etcd = (f"http://127.0.0.1:{first_port + offset}" for offset in (21, 22))
        self.dns = f"127.0.0.1:{first_port + 20}"
        raft, client = (f"127.0.0.1:{first_port + offset}" for offset in range(2))
        secret, pair = ClusterSecret.generate(), generate()
        for file, text in (("secret", secret), ("token", self.token)):
            (directory / file).write_text(text)
            (directory / file).chmod(0o600)
        write_key_file(directory / "key", pair)
        self.key, self.seeds = (
            ClusterSecret(secret).pair.public,
            [f"127.0.0.1:{first_port + 3 * n + 2}" for n in range(servers)],
        )
        join = [f"s{number}={seed}" for number, seed in enumerate(self.seeds, 1)]
        bootstrap: dict[str, Any] = {
            "secret_file": "secret",
            "expect": expect or servers,
            "join": join[: expect or None],
        }
        if as_installed:
            bootstrap |= {"auto_bootstrap": False, "initial_acl": {"management_token_file": "management.token"}}
        if servers == 1:
            bootstrap["bootstrap_wait_ms"] = 0
        discovery: dict[str, Any] = {"cluster_key": self.key, "join": self.seeds}
        if source and servers == 1:  # the old version may not support cluster secrets
            self.key, self.seeds = pair.public, [client]
            entry = {"name": "s1", "raft_address": raft, "client_address": client, "public_key": self.key}
            bootstrap = {"key_file": "key", "bootstrap": True, "servers": [entry]}
            discovery = {"servers": [{"address": client, "public_key": self.key}]}
        self.servers = {f"s{number}": self._server(number, bootstrap, source) for number in range(1, servers + 1)}
        self.agent = self._agent(discovery, source)

    def _server(self, number: int, bootstrap: dict[str, Any], source: str) -> Process:
        raft, client, join_address = (f"127.0.0.1:{self.first_port + 3 * number - more}" for more in (3, 2, 1))
        own = {"name": f"s{number}", "data_dir": f"s{number}", "raft_address": raft, "client_address": client}
        own |= {"cluster_name": self.name} | ({"meeting_address": join_address} if "join" in bootstrap else {})
        more = {"storage": {"reserve_mib": 1}, "raft": {"compact_after_entries": 20, "trailing_entries": 5}}
        server = ServerProcess(write_toml(self.directory / f"s{number}.toml", own | bootstrap | more), source)
        server.variables["COORDD_UPGRADE_HOLD"] = "false"  # only the state `held` holds, by the command
        if "auto_bootstrap" not in bootstrap:
            server.variables["COORDD_AUTO_BOOTSTRAP"] = "true"
        return server

    def _agent(self, discovery: dict[str, Any], source: str) -> Process:
        own = {"node": "h1", "address": "127.0.0.1", "data_dir": "agent", "local_socket": "sock", "token_file": "token"}
        offsets = {"http": 21, "etcd": 22}
        more = {name: {"address": f"127.0.0.1:{self.first_port + more}"} for name, more in offsets.items()}
        own |= {"services_dir": "services.d", "dns": {"address": self.dns, "datacenter": self.name}}
        return AgentProcess(
            write_toml(self.directory / "agent.toml", own | discovery | more | {"sync": {"interval_s": 2}}), source
        )

    def __enter__(self) -> Datacenter:
        with ExitStack() as started:
            started.push(self)
            self.start()
            self.agent.start()
            with self.client() as client:
                wait_until_ready(agents=lambda: [client.info().figures])
            started.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        for process in (self.agent, *self.servers.values()):
            process.close(signal.SIGKILL)
        self._held.close()

    def start(self) -> None:
        """Start all servers, and wait until the members are ready."""
        token_file = self.directory / "management.token"
        if self._initial_token:
            token_file.touch(0o600)
            token_file.write_text(self._initial_token)
        for server in self.servers.values():
            server.start()
        with Client([f"{self.seeds[0]}@{self.key}"], token=self._initial_token, timeout=2 * TIMEOUT_S) as client:
            if self._initial_token:
                expect(Ok, client.request(BootstrapRequest()))
                token_file.unlink()  # the guide allows it
            client.kv_get("none")
            members = expect(Servers, client.request(ServersRequest())).servers
            wait_until_ready(lambda: [client.info(member.client_address).figures for member in members])

    def bootstrap_again(self) -> None:
        """Wipe all servers and restart them, so that they bootstrap a new cluster."""
        for name, server in self.servers.items():
            server.close(signal.SIGKILL)
            self.lose(name)
        self.start()

    def lose(self, name: str) -> None:
        """Remove the files of a stopped server."""
        wait_for(partial(_is_removed, self.directory / name), f"the files of {name} to be removed")

    def bootstrap_with_clock_offset(self, offset_s: str) -> None:
        """Bootstrap a new cluster while the clocks are off by this many seconds, then restart with correct clocks."""
        for server in self.servers.values():
            server.clock_offset_s = int(offset_s)
        self.bootstrap_again()
        for server in self.servers.values():
            server.close()
            server.clock_offset_s = 0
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
        """An address on which nothing listens."""
        return f"127.0.0.1:{self.first_port + 9}"

    def client(self) -> Client:
        return Client(agent=str(self.directory / "sock"), token=self.token, timeout=10)

    def environment(self, token: str = "", direct: bool = False) -> dict[str, str]:
        """Return the environment for coordctl. With `direct`, it bypasses the agent."""
        servers = ",".join(f"{where}@{self.key}" for where in self.seeds)
        where = {"COORD_SERVERS": servers} if direct else {"COORD_AGENT": str(self.directory / "sock")}
        where |= {"COORD_TOKEN": token} if token else {}
        return clean_environment(self.directory, **where, COORD_DNS_ADDRESS=self.dns)
