"""Tests replacing the key pairs of real servers."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import zmq

from coordd.client import Client
from coordd.errors import CoorddError
from coordd.messages.client import ChangeKeyRequest
from coordd.transport.security import KeyPair, generate, secure_client, write_key_file
from coordd.transport.sockets import close_context, endpoint, open_context, open_socket, writable
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster, ServerProcess, get_value, wait_for_log
from tests.support.waiting import TIMEOUT_S, wait_for

WRITE_S = TIMEOUT_S
"""Longer than a leader change takes, even on a busy machine."""


def use_pair(server: ServerProcess, pair: KeyPair) -> None:
    (server.directory / "key").unlink()
    write_key_file(server.directory / "key", pair)


def change_key(cluster: ServerCluster, server: ServerProcess) -> KeyPair:
    """Rotate a key pair as in docs/cluster.md, without updating [[servers]], and return the old pair."""
    old, new = server.keys, generate()
    cluster.operate(ChangeKeyRequest(server.name, new.public))
    assert server.stop() == 0
    use_pair(server, new)
    server.keys = new
    server.start()
    wait_for(lambda: keys(cluster, server) == (new.public, ""), f"{server.name} to have the new key alone")
    return old


def keys(cluster: ServerCluster, server: ServerProcess) -> tuple[str, str]:
    known = cluster.members()[server.name]
    return known.public_key, known.next_key


@contextmanager
def writing(client: Client, key: str, errors: list[CoorddError]) -> Iterator[None]:
    """Write continuously during the block, and collect the errors."""
    done = threading.Event()

    def write() -> None:
        number = 0
        while not done.is_set():
            number += 1
            try:
                client.kv_put(key, str(number).encode())
            except CoorddError as error:
                errors.append(error)
            time.sleep(0.02)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def accepts_peer(server: ServerProcess, pair: KeyPair) -> bool:
    """Return whether the server's Raft port accepts a new connection with this key pair."""
    known = len(server.log)
    context = open_context()
    try:
        dealer = open_socket(context, zmq.DEALER, queue=1)
        secure_client(dealer, server.keys.public, pair)
        dealer.connect(endpoint(dealer, server.raft_address))
        wait_for(lambda: writable(dealer) or pair.public in server.log[known:], "an answer to the handshake")
        return writable(dealer)
    finally:
        close_context(context)


def test_key_rotation_of_all_servers_fails_no_write(cluster: ServerCluster) -> None:
    agent = AgentProcess(cluster, "web1")
    errors: list[CoorddError] = []
    with agent:
        agent.start()
        local = Client(agent=f"ipc://{agent.directory / 'agent.sock'}", timeout=WRITE_S)
        with (
            cluster.client(timeout=WRITE_S) as direct,
            local,
            writing(direct, "direct", errors),
            writing(local, "through the agent", errors),
        ):
            old = [change_key(cluster, server) for server in cluster.servers]
        assert errors == []
        cluster.converged()

        first, second, third = cluster.servers
        wait_for_log(first, "key in [[servers]] differs from the cluster's")
        wait_for_log(agent, f"{second.client_address} has a different key than in [[servers]]")
        assert accepts_peer(first, second.keys)
        assert not accepts_peer(first, old[1])
        third.stop()
        use_pair(third, old[2])
        third.start()
        assert third.process.wait(TIMEOUT_S) == 2
        assert "the cluster knows s3 by" in third.log

        agent.stop()
        agent.start()  # its file still has the old keys
        with Client(agent=f"ipc://{agent.directory / 'agent.sock'}", timeout=WRITE_S) as local:
            local.kv_put("after", b"x")


def test_key_rotation_of_a_sole_server(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "one", count=1) as cluster:
        cluster.bootstrap()
        (server,) = cluster.servers
        change_key(cluster, server)


def test_server_absent_during_key_rotation_finds_the_others_by_its_file(cluster: ServerCluster) -> None:
    away, *others = cluster.servers
    assert away.stop() == 0
    for server in others:
        change_key(cluster, server)
    cluster.configure()
    away.start()
    cluster.converged()


def lose_pair(server: ServerProcess) -> None:
    """Replace the server's key pair, but keep its data."""
    server.kill()
    server.keys = generate()
    use_pair(server, server.keys)


def test_server_with_a_lost_key_pair_rejoins_with_its_data(cluster: ServerCluster) -> None:
    lost = cluster.followers()[0]
    identity = cluster.members()[lost.name].id
    lose_pair(lost)
    lost.start()
    assert lost.process.wait(TIMEOUT_S) == 2
    assert f"change-key {lost.name} --public-key '{lost.keys.public}'" in lost.log
    others = [server for server in cluster.servers if server is not lost]
    cluster.operate(ChangeKeyRequest(lost.name, lost.keys.public))
    lost.start()
    wait_for(lambda: keys(cluster, lost) == (lost.keys.public, ""), f"{lost.name} to have the new key alone")
    assert cluster.members()[lost.name].id == identity
    others[0].kill()
    with cluster.client(timeout=WRITE_S) as client:
        client.kv_put("by its vote", b"x")


@pytest.mark.parametrize("count", [1, 3])
def test_servers_that_all_lost_their_key_pairs_reconnect_by_their_files(tmp_path: Path, count: int) -> None:
    with ServerCluster(tmp_path / "lost", count=count) as cluster:
        cluster.bootstrap()
        with cluster.client() as client:
            client.kv_put("before", b"x")
        for server in cluster.servers:
            lose_pair(server)
        cluster.configure(moved=cluster.entries)
        cluster.start()
        cluster.leader()
        for server in cluster.servers:
            cluster.operate(ChangeKeyRequest(server.name, server.keys.public))
            wait_for(lambda server=server: keys(cluster, server) == (server.keys.public, ""), "the new key alone")
        cluster.configure()
        for server in cluster.servers:
            assert server.stop() == 0
            server.start()
        with cluster.client(timeout=WRITE_S) as client:
            assert get_value(client, "before") == b"x"
