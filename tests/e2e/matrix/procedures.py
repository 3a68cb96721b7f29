"""The manual's repair and upgrade procedures, as commands for `Steps`.

Where the manual says that a log or a command prints the next command, that printed command is run.
"""

import json
import re
import signal
import tomllib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from coordd.client import Client
from coordd.errors import DeniedError
from coordd.messages.client import Servers, ServersRequest
from coordd.processes.children import write_toml
from coordd.types import server_name
from tests.e2e.matrix.steps import Steps
from tests.support import fork_server
from tests.support.waiting import TIMEOUT_S, wait_for


class Procedures:
    def __init__(self, steps: Steps, size: int, old: str) -> None:
        """`size` is the number of servers that the event needs, `old` the previous version's PYTHONPATH."""
        self._steps, self._datacenter, self._size, self._old = steps, steps.datacenter, size, old
        self.commands: dict[str, Callable[..., Any]] = {
            "add": self._add,
            "add-standby": lambda name: self._run_logged_add_peer(name, "--standby"),
            "votes": self._await_voter,
            "remove": self._remove,
            "grow": self._grow,
            "recover": self._recover,
            "resync": self._resync,
            "damage": self._damage,
            "delete": lambda name: (self._datacenter.directory / name).unlink(),
            "upgrade-all": lambda: self._restart_all(""),
            "roll-back": lambda: self._restart_all(self._old),
        }

    def assert_one_protected_cluster(self) -> None:
        """Check that all running servers name one cluster, which refuses a write without a token."""
        clusters = set()
        for seed, server in zip(self._datacenter.seeds, self._datacenter.servers.values(), strict=True):
            if server.should_run:
                with Client([f"{seed}@{self._datacenter.key}"], timeout=TIMEOUT_S) as client, suppress(DeniedError):
                    clusters.add(self._listed(client).cluster_id)
                    client.kv_put("intruder", "1")
                    raise AssertionError(f"{server.name} accepts a write without a token")
        assert len(clusters - {""}) == 1, f"the servers are in these clusters: {clusters}"

    @staticmethod
    def _listed(client: Client) -> Servers:
        servers = client.request(ServersRequest())
        assert isinstance(servers, Servers)
        return servers

    def _voters(self) -> set[str]:
        with Client([f"{seed}@{self._datacenter.key}" for seed in self._datacenter.seeds], timeout=TIMEOUT_S) as client:
            return {server.id for server in self._listed(client).servers if server.voter}

    def _add(self, name: str) -> None:
        self._run_logged_add_peer(name)
        self._await_voter(name)

    def _run_logged_add_peer(self, name: str, options: str = "") -> None:
        """Run the `add-peer` command from the log of a server with an empty data directory."""
        server = self._datacenter.servers[name]

        def command() -> str:
            lines = [json.loads(line)["event"] for line in server.daemon.lines() if "add-peer" in line]
            return re.findall(r"coordctl operator raft add-peer .* --public-key '.{40}'", lines[-1])[0] if lines else ""

        self._steps.type_literally(f"{wait_for(command, f'the command that adds {name}')} {options}")

    def _await_voter(self, name: str) -> None:
        server = self._datacenter.servers[name]
        incarnation = re.findall(r'"server": ?"([^"]*#[^"]*)"', "\n".join(server.daemon.lines()))[0]
        wait_for(lambda: incarnation in self._voters(), f"{name} to vote")
        self._await_groups()

    def _await_groups(self) -> None:
        def has_lagging_group() -> bool:
            return bool(
                re.search(r"group \w+ (can tolerate|has no)", self._steps.observe("coordctl operator autopilot"))
            )

        wait_for(lambda: not has_lagging_group(), "the groups to follow")

    def _remove(self, name: str) -> None:
        self._steps.run(f"coordctl --timeout 60 operator raft remove-peer {name} \n stop {name} \n lose {name}")

    def _grow(self) -> None:
        voters = set(map(server_name, self._voters()))
        for name in sorted({*list(self._datacenter.servers)[: self._size]} - voters):
            self._steps.run(f"start {name} \n add {name}")

    def _recover(self, name: str) -> None:
        """Make the stopped sole survivor a cluster of its own, and likewise its groups."""
        groups = sorted((self._datacenter.directory / name).glob("groups/*/server.toml"))
        for config in (self._datacenter.servers[name].config, *groups):
            command = ["operator", "recover", "--config", str(config)]
            inspected = json.loads(wait_for(lambda: self._offline("-o", "json", *command), "the server to stop"))  # noqa: B023
            self._edit_settings(json.loads(self._offline("-o", "json", *command, inspected["survivor"]))["steps"])
            assert self._offline(*command, inspected["survivor"], "--write", answer=inspected["cluster"])

    def _edit_settings(self, steps: list[list[str]]) -> None:
        """Put the settings that a recovery plan names into each server's file."""
        for name, step in steps:
            if lines := re.findall(r"`(\w+ = [^`]*)`", step):
                config = self._datacenter.servers[name].config
                write_toml(config, tomllib.loads(config.read_text()) | tomllib.loads("\n".join(lines)))

    def _offline(self, *arguments: str, answer: str = "") -> str:
        done = fork_server.run("coordctl", arguments, self._datacenter.environment(), stdin=f"{answer}\n".encode())
        return "" if done.returncode else done.stdout + done.stderr * bool(answer)

    def _resync(self, name: str) -> None:
        done = fork_server.run("coordd", ["--config", str(self._datacenter.servers[name].config), "--resync"])
        assert not done.returncode, done.stderr

    def _damage(self, name: str, pattern: str) -> None:
        files: list[Path] = list((self._datacenter.directory / name).glob(pattern))
        assert files
        for path in files:
            path.write_bytes(b"damaged" * 1000)

    def _restart_all(self, source: str) -> None:
        """Restart the servers one at a time with this version, and then the agent."""
        for process in (*self._datacenter.servers.values(), self._datacenter.agent):
            if process.source != source:
                if process is not self._datacenter.agent:
                    self._steps.run(f"can-stop {process.name}")
                process.close(signal.SIGTERM)
                process.source = source
                process.start()
