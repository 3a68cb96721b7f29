"""Tests replacing the key pairs of real servers."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import zmq

from coordd.client import Client
from coordd.errors import CoorddError
from coordd.messages.client import ChangeKeyRequest
from coordd.transport.security import KeyPair, generate, secure_client, write_key_file
from coordd.transport.sockets import close_context, endpoint, open_context, open_socket, writable
from tests.e2e.manual import steps
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import snippet
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster, ServerProcess, get_value, wait_for_log
from tests.support.waiting import TIMEOUT_S, wait_for

CHANGE_KEY = "cluster.md", "Change a server's key pair"
WRITE_S = TIMEOUT_S
"""Longer than a leader change takes, even on a busy machine."""


def use_pair(server: ServerProcess, pair: KeyPair) -> None:
    server.key_file.unlink()
    write_key_file(server.key_file, pair)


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


def test_key_rotation_of_all_servers_fails_no_write(manual: ManualCluster) -> None:
    errors: list[CoorddError] = []
    old = [server.keys for server in manual.servers]
    with (
        manual.client() as direct,
        manual.http_client() as over_http,
        writing(direct, "direct", errors),
        writing(over_http, "report/over-http", errors),
    ):
        for server in manual.servers:
            manual.shell(snippet(*CHANGE_KEY).replace("alpha", server.name), server)
            assert server.keys not in old
            wait_for(lambda server=server: keys(manual, server) == (server.public_key, ""), "the new key alone")
    assert errors == []
    manual.converged()

    alpha, beta, gamma = manual.servers
    assert accepts_peer(alpha, beta.keys)
    assert not accepts_peer(alpha, old[1])
    gamma.stop()
    use_pair(gamma, old[2])
    assert "the cluster knows gamma by" in manual.shell("coordd --config /etc/coordd/server.toml", gamma, status=2)
    manual.agents[0].restart()
    manual.assert_works()


def test_outdated_static_keys_are_reported(cluster: ServerCluster) -> None:
    with AgentProcess(cluster, "web1") as agent:
        agent.start()
        for server in cluster.servers:
            change_key(cluster, server)
            wait_for_log(agent, f"{server.client_address} has a different key than in [[servers]]")
        wait_for_log(cluster.servers[0], "key in [[servers]] differs from the cluster's")
        agent.stop()
        agent.start()  # its file still has the old keys
        with Client(agent=f"ipc://{agent.socket}", timeout=WRITE_S) as local:
            assert local.kv_put("after", b"x").ok


def test_sole_server_rotates_and_then_loses_its_static_key_pair(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "one", count=1) as cluster:
        cluster.bootstrap()
        (server,) = cluster.servers
        change_key(cluster, server)
        with cluster.client() as client:
            client.kv_put("before", b"x")
        lose_pair(server)
        cluster.configure(moved=cluster.entries)
        server.start()
        cluster.operate(ChangeKeyRequest(server.name, server.public_key))
        wait_for(lambda: keys(cluster, server) == (server.public_key, ""), "the new key alone")
        cluster.configure()
        assert server.stop() == 0
        server.start()
        with cluster.client() as client:
            assert get_value(client, "before") == b"x"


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


def test_server_with_a_lost_key_pair_rejoins_with_its_data(manual: ManualCluster) -> None:
    lost = manual.named("alpha")
    identity = manual.members()["alpha"].id
    lost.kill()
    lost.key_file.unlink()
    start = "coordd --config /etc/coordd/server.toml"
    assert "server.key can't be read" in manual.shell(start, lost, status=2)
    write_key_file(lost.key_file, unknown := generate())
    assert f"change-key alpha --public-key '{unknown.public}'" in manual.shell(start, lost, status=2)
    lost.key_file.unlink()
    manual.shell(snippet(*CHANGE_KEY), lost)
    wait_for(lambda: keys(manual, lost) == (lost.public_key, ""), "the new key alone")
    assert manual.members()["alpha"].id == identity
    manual.named("beta").kill()
    manual.assert_works()


def test_servers_that_all_lost_their_key_pairs_reconnect_by_their_files(manual: ManualCluster) -> None:
    for server in manual.servers:
        lose_pair(server)
    for server in manual.servers:
        server.edit(moved=manual.entries)
    manual.start()
    for server in manual.servers:
        steps.change_members(
            manual, f"coordctl operator raft change-key {server.name} --public-key '{server.public_key}'"
        )
        wait_for(lambda server=server: keys(manual, server) == (server.public_key, ""), "the new key alone")
    for server in manual.servers:
        server.edit(moved=None)
        steps.restart(manual, server)
    manual.assert_works()
