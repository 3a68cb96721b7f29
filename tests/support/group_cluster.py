"""A cluster of real servers with Raft groups, and a writer for keys that move between them."""

import contextlib
import threading
from pathlib import Path

from coordd.client import Client
from coordd.errors import ConflictError, CoorddError
from coordd.messages.groups import AddGroup, GroupInfo, Groups, ListGroups, RemoveGroup
from coordd.state.groups import address_of
from tests.support.cluster import ServerCluster, ServerProcess, hold_port_block
from tests.support.waiting import TIMEOUT_S, wait_for

SECRET = "0123456789abcdef" * 4


class GroupCluster(ServerCluster):
    """A cluster that also reserves the ports of two Raft groups for each server."""

    def __init__(self, directory: Path, count: int = 3, extra: str = "", *, fails_nodes: bool = False) -> None:
        super().__init__(directory, count, extra, fails_nodes=fails_nodes)
        self._numbers: dict[str, int] = {}
        """The number of each group that `wait_for_group` has seen."""

    def new_ports(self, count: int) -> list[int]:
        firsts = [hold_port_block(self._held, (0, 1, 10, 11, 12, 20, 21, 22)) for _ in range(0, count, 2)]
        return [first + offset for first in firsts for offset in (0, 1)]

    def add_group(self, name: str, leader: str = "", token: str = "") -> None:
        with self.client(token=token) as client:
            client.write(AddGroup(name, "test", SECRET, leader))

    def groups(self, token: str = "") -> dict[str, GroupInfo]:
        with self.client(token=token) as client:
            result = client.read(ListGroups()).value
        assert isinstance(result, Groups)
        return {group.name: group for group in result.groups}

    def wait_for_group(self, name: str, token: str = "") -> GroupInfo:
        """Wait until the root cluster knows the group's cluster id."""

        def find_group() -> GroupInfo | None:
            info = self.groups(token)[name]
            return info if info.cluster_id else None

        group = wait_for(find_group, f"{name} to be reached")
        self._numbers[name] = group.number
        return group

    def group_client(self, name: str, only: str = "", timeout: float = TIMEOUT_S, token: str = "") -> Client:
        """Return a client of the group's servers, or only of the one on the host `only`."""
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


def try_remove_group(client: Client, group: str) -> bool:
    """Try to remove a group, which fails while keys are still moving out of it."""
    try:
        client.write(RemoveGroup(group))
    except ConflictError:
        return False
    return True


class ChainWriter(threading.Thread):
    """Appends numbers to keys by compare-and-swap, so that a lost or duplicated write shows in the values."""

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
        """Append the number. Return False if the key has moved since the read, which changes its index."""
        pair = self._client.kv_get(key)
        if pair is None:
            return self._client.kv_put(key, str(number), cas=0).ok
        return self._client.kv_put(key, f"{pair.value.decode()} {number}", cas=pair.modify_index).ok

    def finish(self) -> dict[str, str]:
        """Stop writing, and return the expected values."""
        self._ending.set()
        self.join()
        assert self.failure is None, self.failure
        return {key: " ".join(map(str, numbers)) for key, numbers in self.acknowledged.items()}
