"""Real servers that run groups beside themselves, for tests."""

import contextlib
import random
import threading
from pathlib import Path

from coordd.client import Client
from coordd.errors import ConflictError, CoorddError
from coordd.messages.groups import AddGroup, GroupInfo, Groups, ListGroups, RemoveGroup
from coordd.processes.children import TEST_PORTS, ProcessError, hold_port
from coordd.state.groups import address_of
from tests.e2e.cluster import ServerCluster, ServerProcess
from tests.support.waiting import TIMEOUT_S, wait_for

SECRET = "0123456789abcdef" * 4


class GroupCluster(ServerCluster):
    """Servers whose next ports, ten and twenty above their own, are free too."""

    def __init__(self, directory: Path, count: int = 3, extra: str = "") -> None:
        super().__init__(directory, count, extra)
        self._numbers: dict[str, int] = {}
        """Those of the groups that were reached."""

    def new_ports(self, count: int) -> list[int]:
        return [port for _ in range(0, count, 2) for port in self._hold_tens()]

    def _hold_tens(self) -> tuple[int, int]:
        """Return the ports of one server."""
        for first in random.sample(TEST_PORTS[:-30], len(TEST_PORTS) - 30):
            with contextlib.suppress(ProcessError), contextlib.ExitStack() as attempt:
                for port in (first, first + 1, *range(first + 10, first + 13), *range(first + 20, first + 23)):
                    hold_port(attempt, range(port, port + 1))
                self._held.push(attempt.pop_all())
                return first, first + 1
        raise ProcessError("no tens of ports are free")

    def add_group(self, name: str, leader: str = "", token: str = "") -> None:
        with self.client(token=token) as client:
            client.write(AddGroup(name, "test", SECRET, leader))

    def groups(self, token: str = "") -> dict[str, GroupInfo]:
        with self.client(token=token) as client:
            found = client.read(ListGroups()).value
        assert isinstance(found, Groups)
        return {one.name: one for one in found.groups}

    def reached(self, name: str, token: str = "") -> GroupInfo:
        """Wait until this cluster knows the group's id."""

        def look() -> GroupInfo | None:
            found = self.groups(token)[name]
            return found if found.cluster_id else None

        found = wait_for(look, f"{name} to be reached")
        self._numbers[name] = found.number
        return found

    def group_client(self, name: str, only: str = "", timeout: float = TIMEOUT_S, token: str = "") -> Client:
        """A client of a group's own servers, or of the one on a certain host."""
        servers = [server for server in self.servers if server.name == only or not only]
        addresses = [f"{self._address(name, server)}@{server.public_key}" for server in servers]
        return Client(addresses, timeout=timeout, token=token)

    def _address(self, name: str, server: ServerProcess) -> str:
        return address_of(server.client_address, self._numbers[name])

    def group_leader(self, name: str, token: str = "") -> str:
        """Return the name of the server that leads a group, or "" if none does now."""
        for server in self.servers:
            with self.group_client(name, server.name, 2.0, token) as client, contextlib.suppress(CoorddError):
                if client.info(self._address(name, server)).figures["role"] == "leader":
                    return server.name
        return ""


def removed(client: Client, group: str) -> bool:
    """Whether it could be removed: not while keys are still on their way from there."""
    try:
        client.write(RemoveGroup(group))
    except ConflictError:
        return False
    return True


class Chains(threading.Thread):
    """Writes to one key after the other, wherever it lives. Each key holds all numbers that were written
    to it, so a write that is lost, or done twice, shows."""

    def __init__(self, client: Client, prefix: str) -> None:
        super().__init__(daemon=True)
        self._client = client
        self._prefix = prefix
        self._ending = threading.Event()
        self.acknowledged: dict[str, list[int]] = {}
        self.failure: Exception | None = None

    def run(self) -> None:
        number = 0
        try:
            while not self._ending.wait(0.002):
                number += 1
                key = f"{self._prefix}{number % 20}"
                while not self._write(key, number):
                    pass
                self.acknowledged.setdefault(key, []).append(number)
        except Exception as error:
            self.failure = error

    def _write(self, key: str, number: int) -> bool:
        """Put the number behind the others. Returns False if the key has moved in between, and has
        another index."""
        held = self._client.kv_get(key)
        if held is None:
            return self._client.kv_put(key, str(number), cas=0).ok
        return self._client.kv_put(key, f"{held.value.decode()} {number}", cas=held.modify_index).ok

    def finish(self) -> dict[str, str]:
        """Stop writing, and return what the keys must hold."""
        self._ending.set()
        self.join()
        assert self.failure is None, self.failure
        return {key: " ".join(map(str, numbers)) for key, numbers in self.acknowledged.items()}
