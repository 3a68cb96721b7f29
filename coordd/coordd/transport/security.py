"""CURVE key pairs, their files, and the gate that authenticates handshakes.

Every network socket is a CURVE server or client, so nothing is sent in plaintext. Each server
socket belongs to a domain:

- "raft": only the keys of the other servers may connect.
- "client": any key may connect. Clients authenticate with their ACL token, and the key only
  encrypts.

The gate is ZeroMQ's authentication handler (ZAP). Without a handler libzmq would accept every key.
So each server socket enforces its domain (`secure_server`), which refuses all connections if the
handler is missing. The handler is also bound before any socket can be created with it.

The gate admits clients at a limited rate, so that a fleet that reconnects does not send all its
first requests at once. Other servers never wait. The gate's thread also runs the guard (`guard.py`).
"""

import contextlib
import math
import os
import re
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, TypeAlias
lazy import hmac
lazy import secrets

import zmq
from zmq.utils import z85

from coordd import limits
from coordd.errors import ConfigError, TransportError
from coordd.limits.reader import read_file, read_stream
from coordd.processes.file_access import exists, exposure
from coordd.transport.guard import Guard, Limits, OnDisconnect
from coordd.transport.poller import Poller, Wakeup
from coordd.transport.sockets import Context, Socket
lazy from coordd.settings.config import EncodingError, decode_text, parse_toml

Domain: TypeAlias = Literal["raft", "client"]

_ZAP_ENDPOINT = "inproc://zeromq.zap.01"
_REFUSAL_LOG_S = 60.0
_MAX_REFUSALS_LOGGED = 16
"""Refused keys that are logged in that interval. A caller could generate any number of keys."""
_KEY_LENGTH = 40


@dataclass(frozen=True)
class KeyPair:
    """A CURVE key pair in Z85, 40 characters for each key."""

    public: str
    secret: str = field(repr=False)


def generate() -> KeyPair:
    public, secret = zmq.curve_keypair()
    return KeyPair(public.decode(), secret.decode())


def check_key(key: str) -> str:
    """Return `key` if it has the form of a key. Raises: ConfigError."""
    try:
        if len(key) == _KEY_LENGTH and len(z85.decode(key.encode("ascii"))) == 32:
            return key
    except ValueError, KeyError, UnicodeEncodeError, struct.error:  # struct.error: the digits exceed 32 bits
        pass
    raise ConfigError(f"{key!r} is not a CURVE key: expected {_KEY_LENGTH} characters of Z85")


def key_file_text(pair: KeyPair) -> str:
    return f'# CURVE key pair of coordd: keep it secret\npublic = "{pair.public}"\nsecret = "{pair.secret}"\n'


def write_key_file(path: Path, pair: KeyPair) -> None:
    """Create a key file that only its owner can read. An existing file is never overwritten.
    Raises: ConfigError."""
    write_secret_file(path, key_file_text(pair))


def write_secret_file(path: Path, text: str) -> None:
    """Create a file with any secret text, as `write_key_file` does."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "w", encoding="ascii") as file:
            file.write(text)
            file.flush()
            os.fsync(descriptor)
    except FileExistsError as error:
        raise ConfigError(f"key file {path} exists already; remove it first if it is no longer needed") from error
    except OSError as error:
        raise ConfigError(f"key file {path} can't be written: {error.strerror}") from error


def is_there(path: Path) -> bool:
    """Return whether the key file exists. Raises: ConfigError if its directory can't be read."""
    try:
        return exists(path)
    except OSError as error:
        raise ConfigError(f"key file {path} can't be read: {error.strerror}") from error


def load_key_file(path: Path) -> KeyPair:
    """Read a key pair.

    Raises: ConfigError with the path, if the file is unreadable, invalid, or readable by other
    users.
    """
    try:
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            text = read_stream(file, limits.CREDENTIAL_FILE, path)
    except OSError as error:
        raise ConfigError(f"key file {path} can't be read: {error.strerror}") from error
    if problem := exposure(path, status):
        raise ConfigError(f"key file {problem}")
    try:
        keys = parse_toml(decode_text(text), limits.CREDENTIAL_FILE)
        pair = KeyPair(check_key(str(keys["public"])), check_key(str(keys["secret"])))
    except EncodingError as error:
        raise ConfigError(f"key file {path} can't be read: {error}") from error
    except (ValueError, KeyError, ConfigError) as error:
        raise ConfigError(
            f"key file {path} is not a key file of coordd; make one with: coordctl keygen generate"
        ) from error
    if zmq.curve_public(pair.secret.encode()) != pair.public.encode():
        raise ConfigError(f"key file {path}: the public key does not belong to the secret one")
    return pair


def read_cluster_secret(path: Path) -> ClusterSecret:
    """Read the secret of a cluster from a file. Raises: ConfigError, which names the file."""
    try:
        return ClusterSecret(decode_text(read_file(path, limits.CREDENTIAL_FILE)).strip())
    except (OSError, EncodingError) as error:
        raise ConfigError(f"secret_file {path} can't be read: {getattr(error, 'strerror', error)}") from error
    except ConfigError as error:
        raise ConfigError(f"secret_file {path}: {error}") from error


class ClusterSecret:
    """The secret that all servers of a cluster share. Two things are derived from it with HKDF (RFC
    5869):

    - `pair` is the key pair of the join ports. Its public key is enough to connect, but answering
      requires the secret.
    - `prove` lets a server show that it knows the secret, and not only that public key.
    """

    def __init__(self, text: str) -> None:
        """Derive the keys from a string as `generate` returns it. Raises: ConfigError for any other
        string."""
        if re.fullmatch("[0-9a-f]{64}", text) is None:
            raise ConfigError(
                "the cluster's secret must have 64 hexadecimal digits; make one with: coordctl keygen cluster"
            )
        extracted = hmac.digest(b"coordd cluster secret", bytes.fromhex(text), "sha256")
        join_key, self._proof_key = (
            hmac.digest(extracted, purpose + b"\1", "sha256") for purpose in (b"meeting key pair", b"server proof")
        )
        secret = z85.encode(join_key)
        self.pair = KeyPair(zmq.curve_public(secret).decode(), secret.decode())

    @staticmethod
    def generate() -> str:
        return secrets.token_hex(32)

    def prove(self, public_key: str) -> bytes:
        """Return the proof for the server with this public key."""
        return hmac.digest(self._proof_key, public_key.encode(), "sha256")

    def is_proved(self, public_key: str, proof: bytes) -> bool:
        return hmac.compare_digest(self.prove(public_key), proof)


def secure_client(socket: Socket, server_key: str, pair: KeyPair) -> None:
    """Make the socket a CURVE client that only talks to the owner of `server_key`."""
    socket.setsockopt(zmq.CURVE_SERVERKEY, check_key(server_key).encode())
    socket.setsockopt(zmq.CURVE_PUBLICKEY, pair.public.encode())
    socket.setsockopt(zmq.CURVE_SECRETKEY, pair.secret.encode())


_CLIENTS_PER_SECOND = 1_000
_CLIENT_BURST = 200
_MAX_WAITING_CLIENTS = 10_000
"""More would not be admitted before their handshakes time out. They are refused, and retry."""


class Gate:
    """Authenticates handshakes (ZAP), on its own thread.

    Create one for each context before any socket, and close it after them. `refused(domain, key)`
    is called on that thread when a key is refused. Refused parties retry forever, so it is called
    at most once a minute for each key, and only for a few keys. `limits` and `disconnected` are the
    guard's.
    """

    def __init__(
        self,
        context: Context,
        refused: Callable[[str, str], None] | None = None,
        limits: Limits | None = None,
        disconnected: OnDisconnect | None = None,
    ) -> None:
        self._refused = refused
        self.accepted: frozenset[str] = frozenset()
        """The keys that are accepted in the domain "raft"."""
        self._logged_at: dict[str, float] = {}
        self._waiting: deque[list[bytes]] = deque()
        """The replies that admit clients, oldest first."""
        self._checked = 0
        """How many of the waiting clients have passed the guard's check of handshakes."""
        self._next_admission = -math.inf
        self.admitted = 0
        """The number of clients that were admitted so far."""
        self._stopped = False
        self._wakeup = Wakeup()
        self._socket = context.socket(zmq.ROUTER)
        self._socket.setsockopt(zmq.LINGER, 0)
        try:
            self._socket.bind(_ZAP_ENDPOINT)
        except zmq.ZMQError as error:
            self._socket.close()
            raise TransportError(f"this context has a gate already: {error.strerror}") from error
        self.guard = Guard(limits or Limits(), disconnected, self._wakeup.wake)
        self._thread = threading.Thread(target=self._run, name="zap", daemon=True)
        self._thread.start()

    def accept(self, keys: Iterable[str]) -> None:
        """Replace the accepted keys. This applies to new handshakes. Messages over existing
        connections are dropped by `PeerSockets`."""
        self.accepted = frozenset(keys)

    def close(self) -> None:
        self.guard.stop()
        self._stopped = True
        self._wakeup.wake()
        self._thread.join()
        self.guard.close()
        self._wakeup.close()

    def secure_server(self, socket: Socket, domain: Domain, pair: KeyPair) -> None:
        """Make the socket a CURVE server that accepts only connections that this gate has approved."""
        socket.setsockopt(zmq.ZAP_DOMAIN, domain.encode())
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_SECRETKEY, pair.secret.encode())

    def _run(self) -> None:
        poller = Poller()
        poller.register(self._wakeup)
        poller.register(_Zap(self._socket))
        while not self._stopped:
            due_at = self.guard.due_at(clients_wait=len(self._waiting) > self._checked)
            due_at = min(due_at, self._next_admission if self._checked else math.inf)
            ready = poller.poll(max(0.0, due_at - time.monotonic()) if due_at < math.inf else None)
            # No handshake may kill this thread, because no server could connect after that.
            try:
                if ready:
                    self._wakeup.clear()
                    self._answer_some()
                clients_wait = len(self._waiting) > self._checked
                if self.guard.run_once(poller, time.monotonic(), has_events=bool(ready), clients_wait=clients_wait):
                    self._checked = len(self._waiting)
                self._admit(time.monotonic())
            except Exception:  # noqa: S112
                continue
        self._socket.close()

    def _answer_some(self) -> None:
        for _ in range(_CLIENT_BURST):
            try:
                parts = self._socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            if len(parts) < 4:
                continue
            key = self._authenticate(parts[2:])
            is_client = key is not None and parts[4] == b"client"
            if is_client and len(self._waiting) >= _MAX_WAITING_CLIENTS:
                key = None
            # 300 means "temporary" (RFC 27): the client is disconnected silently and retries. After
            # 400 it would give up permanently, and a server whose key is accepted later could never
            # connect.
            status = [b"200", b"OK", key.encode()] if key else [b"300", b"refused", b""]
            reply = [parts[0], b"", b"1.0", parts[3], *status, b""]
            if is_client and key:
                self._waiting.append(reply)
            else:
                self._socket.send_multipart(reply, zmq.NOBLOCK)

    def _admit(self, now: float) -> None:
        """Admit as many waiting clients as the token bucket allows."""
        self._next_admission = max(self._next_admission, now - _CLIENT_BURST / _CLIENTS_PER_SECOND)
        while self._checked and self._next_admission <= now:
            self._checked -= 1
            self._next_admission += 1 / _CLIENTS_PER_SECOND
            self.admitted += 1
            self._socket.send_multipart(self._waiting.popleft(), zmq.NOBLOCK)

    def _authenticate(self, request: list[bytes]) -> str | None:
        """Return the authenticated key in Z85, or None. `request` holds version, id, domain,
        address, identity, mechanism and key."""
        if len(request) != 7 or request[0] != b"1.0" or request[5] != b"CURVE" or len(request[6]) != 32:
            return None
        domain, key = request[2], z85.encode(request[6]).decode()
        if domain == b"client" or (domain == b"raft" and key in self.accepted):
            return key
        self._log_refusal(domain.decode(errors="replace"), key)
        return None

    def _log_refusal(self, domain: str, key: str) -> None:
        now = time.monotonic()
        self._logged_at = {known: at for known, at in self._logged_at.items() if now - at < _REFUSAL_LOG_S}
        if self._refused is None or key in self._logged_at or len(self._logged_at) >= _MAX_REFUSALS_LOGGED:
            return
        self._logged_at[key] = now
        # An error in this callback must not keep the refused party from getting its answer.
        with contextlib.suppress(Exception):
            self._refused(domain, key)


@dataclass(eq=False)
class _Zap:
    poll_target: Socket
    drained: bool = False
    buffered: tuple[()] = ()
