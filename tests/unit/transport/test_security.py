"""Tests key files, the cluster secret, and the ZAP gate, which must fail closed and survive any input."""

import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq

from coordd.errors import ConfigError, TransportError
from coordd.transport import security, sockets
from coordd.transport.clients import ClientSocket, Connection
from coordd.transport.peers import PeerSockets
from coordd.transport.security import (
    ClusterSecret,
    Gate,
    KeyPair,
    check_key,
    generate,
    load_key_file,
    read_cluster_secret,
    secure_client,
    write_key_file,
    write_secret_file,
)
from coordd.transport.sockets import Socket, close_context, endpoint, open_context, open_socket
from coordd.types import ServerId
from tests.support.waiting import wait_for
from tests.unit.transport.support import collect, gated_context, stays_false, zmq_context

PEER = ServerId("n2#1")
PUBLIC_OF_SECRET = "G1-DiL^oI>*^>^?gq/O(zWwTx+RnPj3IJ{F]M%2p"


def test_key_file_round_trips(tmp_path: Path) -> None:
    pair = generate()
    write_key_file(tmp_path / "n1.key", pair)
    assert load_key_file(tmp_path / "n1.key") == pair
    assert (tmp_path / "n1.key").stat().st_mode & 0o777 == 0o600
    assert pair.secret not in repr(pair)


def test_secret_yields_the_same_key_pair_everywhere_and_proves_its_knowledge() -> None:
    """The expected key is fixed, since servers of all versions must derive the same one."""
    secret, other = ClusterSecret("0123456789abcdef" * 4), ClusterSecret(ClusterSecret.generate())
    assert secret.pair.public == PUBLIC_OF_SECRET
    assert zmq.curve_public(secret.pair.secret.encode()).decode() == secret.pair.public != other.pair.public
    first, two = generate().public, generate().public
    assert secret.is_proved(first, ClusterSecret("0123456789abcdef" * 4).prove(first))
    assert not secret.is_proved(two, secret.prove(first))
    assert not secret.is_proved(first, other.prove(first))


@pytest.mark.parametrize("text", ["", "secret", "0" * 63, "0" * 65, "g" * 64, "0" * 64 + "\n"])
def test_guessable_secret_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="coordctl keygen cluster"):
        ClusterSecret(text)


def test_secret_is_read_from_a_file(tmp_path: Path) -> None:
    path, secret = tmp_path / "secret", ClusterSecret.generate()
    write_secret_file(path, secret + "\n")
    assert read_cluster_secret(path).pair == ClusterSecret(secret).pair
    path.write_text("x")
    for missing in (path, tmp_path / "none"):
        with pytest.raises(ConfigError, match=str(missing)):
            read_cluster_secret(missing)


def test_key_file_saved_by_an_editor_is_read(tmp_path: Path) -> None:
    file, pair = tmp_path / "server.key", generate()
    write_key_file(file, pair)
    file.write_text(file.read_text().replace("\n", "\r\n"), encoding="utf-8-sig")
    assert load_key_file(file) == pair


def test_key_file_is_never_overwritten(tmp_path: Path) -> None:
    pair = generate()
    write_key_file(tmp_path / "n1.key", pair)
    with pytest.raises(ConfigError, match=r"n1\.key exists already"):
        write_key_file(tmp_path / "n1.key", generate())
    assert load_key_file(tmp_path / "n1.key") == pair


@pytest.mark.parametrize("mode", [0o604, 0o644, 0o666])
def test_key_file_that_others_may_read_is_refused(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "n1.key"
    write_key_file(path, generate())
    path.chmod(mode)
    with pytest.raises(ConfigError, match=r"n1\.key has mode"):
        load_key_file(path)


def test_bad_key_file_is_named(tmp_path: Path) -> None:
    path = tmp_path / "n1.key"
    with pytest.raises(ConfigError, match=r"n1\.key can't be read"):
        load_key_file(path)
    for text in ("", "public = 3", "\x01\xff", 'public = "a"\nsecret = "b"'):
        path.write_text(text)
        path.chmod(0o600)
        with pytest.raises(ConfigError, match=r"n1\.key is not a key file"):
            load_key_file(path)
    first, other = generate(), generate()
    path.unlink()
    write_key_file(path, KeyPair(first.public, other.secret))
    with pytest.raises(ConfigError, match="does not belong"):
        load_key_file(path)


@pytest.mark.parametrize("key", ["", "short", "\u20ac" * 40, "~" * 40, "a" * 41])
def test_invalid_key_is_refused(key: str) -> None:
    with pytest.raises(ConfigError, match="not a CURVE key"):
        check_key(key)


def test_old_libzmq_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq, "zmq_version_info", lambda: (4, 3, 4))
    with pytest.raises(TransportError, match=r"4\.3\.5 or newer"):
        open_context()


def dial(
    context: sockets.Context, address: str, server_key: str, pair: KeyPair, routing_id: str | None = None
) -> Socket:
    """Connect a raw DEALER socket, which is closed after the test."""
    socket = open_socket(context, zmq.DEALER, queue=10)
    if routing_id is not None:
        socket.setsockopt(zmq.ROUTING_ID, routing_id.encode())
    secure_client(socket, server_key, pair)
    socket.connect(endpoint(socket, address))
    keep.append(socket)
    return socket


keep: list[Socket] = []


@pytest.fixture(autouse=True)
def _close_kept() -> Iterator[None]:
    yield
    for socket in keep:
        socket.close()
    keep.clear()


def test_accepted_peer_is_identified_by_its_key() -> None:
    mine, theirs = generate(), generate()
    with gated_context() as (context, gate), zmq_context() as outside:
        gate.accept([theirs.public])
        peers = PeerSockets(context, mine, "127.0.0.1:0", gate)
        socket = dial(outside, peers.address, mine.public, theirs)
        wait_for(lambda: sockets.writable(socket))
        # The peer chooses its routing id, so that is not used.
        socket.send(b"hello")
        assert collect(lambda: peers.receive(10, 1000)) == [(theirs.public, b"hello")]
        peers.close()


def test_sender_is_the_key_whatever_routing_id_it_claims() -> None:
    mine, first, other = generate(), generate(), generate()
    with gated_context() as (context, gate), zmq_context() as outside:
        gate.accept([first.public, other.public])
        peers = PeerSockets(context, mine, "127.0.0.1:0", gate)
        for pair in (first, other):
            victim = other if pair is first else first
            socket = dial(outside, peers.address, mine.public, pair, routing_id=victim.public)
            wait_for(partial(sockets.writable, socket))
            socket.send(b"from " + pair.public.encode())
        received = collect(lambda: peers.receive(10, 1000), 2)
        assert sorted(received) == sorted((pair.public, b"from " + pair.public.encode()) for pair in (first, other))
        peers.close()


@pytest.mark.processes
def test_unknown_key_is_refused_and_logged_once() -> None:
    mine, impostor = generate(), generate()
    refusals: list[tuple[str, str]] = []
    with gated_context(lambda domain, key: refusals.append((domain, key))) as (context, gate), zmq_context() as outside:
        gate.accept([generate().public])
        peers = PeerSockets(context, mine, "127.0.0.1:0", gate)
        attempts = [dial(outside, peers.address, mine.public, impostor) for _ in range(3)]
        wait_for(lambda: bool(refusals))
        assert stays_false(lambda: any(map(sockets.writable, attempts)) or bool(peers.receive(10, 1000)))
        assert refusals == [("raft", impostor.public)]
        peers.close()


def test_refusal_log_is_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    refusals: list[str] = []
    now = 1000.0
    monkeypatch.setattr(security, "time", SimpleNamespace(monotonic=lambda: now))
    with gated_context(lambda domain, key: refusals.append(key)) as (_, gate):
        for number in range(200):
            gate._log_refusal("raft", f"{number}")
        assert refusals == [f"{number}" for number in range(16)]
        now += 60.0
        gate._log_refusal("raft", "0")
    assert refusals[16:] == ["0"]


def test_accepted_set_changes_while_running() -> None:
    mine, theirs = generate(), generate()
    with gated_context() as (context, gate), zmq_context() as outside:
        peers = PeerSockets(context, mine, "127.0.0.1:0", gate)
        early = dial(outside, peers.address, mine.public, theirs)
        assert stays_false(lambda: sockets.writable(early), 0.3)
        gate.accept([theirs.public])
        late = dial(outside, peers.address, mine.public, theirs)
        wait_for(lambda: sockets.writable(late))
        late.send(b"member")
        assert collect(lambda: peers.receive(10, 1000)) == [(theirs.public, b"member")]
        # The connection outlives the removal, but its messages are dropped.
        gate.accept([])
        late.send(b"removed")
        wait_for(lambda: peers.receive(10, 1000) == [] and peers.dropped == 1)
        peers.close()


@pytest.mark.processes
def test_no_client_is_accepted_without_a_gate() -> None:
    mine, theirs = generate(), generate()
    with gated_context() as (context, gate), zmq_context() as outside:
        gate.accept([theirs.public])
        peers = PeerSockets(context, mine, "127.0.0.1:0", gate)
        clients = ClientSocket.on_network(context, mine, "127.0.0.1:0", gate)
        gate.close()
        late = [dial(outside, address, mine.public, theirs) for address in (peers.address, clients.address)]
        assert stays_false(lambda: any(map(sockets.writable, late)))
        assert not peers.receive(10, 1000)
        assert not clients.receive(10, 1000)
        peers.close()
        clients.close()


@pytest.mark.processes
@pytest.mark.parametrize("domain", ["RAFT", "other"])
def test_unknown_domain_accepts_no_client(domain: str) -> None:
    mine, theirs = generate(), generate()
    with gated_context() as (context, gate), zmq_context() as outside:
        gate.accept([theirs.public])
        router = open_socket(context, zmq.ROUTER, queue=10)
        gate.secure_server(router, "raft", mine)
        router.setsockopt(zmq.ZAP_DOMAIN, domain.encode())
        router.bind("tcp://127.0.0.1:0")
        address = router.getsockopt_string(zmq.LAST_ENDPOINT).removeprefix("tcp://")
        socket = dial(outside, address, mine.public, theirs)
        assert stays_false(lambda: sockets.writable(socket))
        router.close()


@pytest.mark.processes
def test_client_with_another_server_key_does_not_connect() -> None:
    mine, theirs = generate(), generate()
    with gated_context() as (context, gate), zmq_context() as outside:
        clients = ClientSocket.on_network(context, mine, "127.0.0.1:0", gate)
        connection = Connection.to_server(outside, clients.address, generate().public, theirs)
        assert stays_false(lambda: connection.up)
        connection.close()
        clients.close()


@pytest.mark.processes
def test_client_without_curve_is_refused() -> None:
    with gated_context() as (context, gate), zmq_context() as outside:
        clients = ClientSocket.on_network(context, generate(), "127.0.0.1:0", gate)
        plain = open_socket(outside, zmq.DEALER, queue=10)
        plain.connect(endpoint(plain, clients.address))
        assert stays_false(lambda: sockets.writable(plain) or bool(clients.receive(10, 1000)))
        clients.close()


def test_gate_survives_exceptions_and_malformed_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    mine, theirs = generate(), generate()
    failed: list[list[bytes]] = []

    def failing(domain: str, key: str) -> None:
        raise RuntimeError("planted")

    with gated_context(failing) as (context, gate), zmq_context() as outside:
        gate.accept([theirs.public])
        peers = PeerSockets(context, mine, "127.0.0.1:0", gate)
        authenticate = gate._authenticate

        def failing_authenticate(request: list[bytes]) -> str | None:
            failed.append(request)
            monkeypatch.setattr(gate, "_authenticate", authenticate)
            raise RuntimeError("planted")

        monkeypatch.setattr(gate, "_authenticate", failing_authenticate)
        dial(outside, peers.address, mine.public, theirs)
        wait_for(lambda: bool(failed))
        # These ZAP requests would break indexing or decoding.
        zap_client = context.socket(zmq.DEALER)
        zap_client.connect("inproc://zeromq.zap.01")
        for parts in (
            [b""],
            [b"", b"1.0"],
            [b"", b"1.0", b"1", b"raft", b"", b"", b"CURVE", b"\xff"],
            [os.urandom(9)] * 9,
        ):
            zap_client.send_multipart(parts)
        dial(outside, peers.address, mine.public, generate())
        good = dial(outside, peers.address, mine.public, theirs)
        wait_for(lambda: sockets.writable(good))
        zap_client.close(linger=0)
        peers.close()


def test_context_has_one_gate() -> None:
    with gated_context() as (context, _), pytest.raises(TransportError, match="has a gate already"):
        Gate(context)


def test_closed_context_does_not_wait() -> None:
    context = open_context()
    socket = dial(context, "127.0.0.1:1", generate().public, generate())
    assert not sockets.writable(socket)
    close_context(context)
    assert socket.closed
