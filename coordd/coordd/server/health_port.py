"""A small HTTP listener for liveness and readiness probes (Kubernetes, load balancers, `curl`).

    GET /alive    200 while the server's loop runs
    GET /ready    200 while the server is a healthy voter or standby; otherwise 503 and the reason

The port is open only if `health_address` is set. It is unauthenticated, so responses are fixed
sentences without names, addresses or counts. With 32 connections open, a new one evicts the oldest,
so idle clients can't block the probe that decides whether the server is restarted.
"""

import errno
import math
import socket
from collections import deque
from contextlib import suppress
from typing import NamedTuple

from coordd.errors import ConfigError, InUseError
from coordd.messages.autopilot import Autopilot
from coordd.messages.server_health import Observation, find_problem
from coordd.server.consensus.node import Node
from coordd.settings.formats import split_address

_CONNECTIONS = 32
_BACKLOG = 128
"""Connections that the kernel holds while the loop is busy or has not started yet."""
_MAX_BYTES = 2048
_REQUEST_TIMEOUT_S = 2.0


def find_obstacle(node: Node, now: float) -> str:
    """Return why this server is not ready, or "" if it is a healthy voter or standby. The server
    judges itself: the age of its state stands for both its contact with the leader and its lag."""
    replica = node.raft.replica
    configuration = node.configuration
    if configuration is None:
        return "belongs to no cluster yet"
    member = configuration.member(replica.me)
    if member is None:
        return "is not a member of the cluster"
    age = node.age(now)
    seen = Observation(
        is_resyncing=replica.resyncing or not node.has_state,
        trailing_s=math.inf if age is None else age,
        is_disk_full=node.disk_full,
    )
    if problem := find_problem(seen, Autopilot()):
        return problem.value
    return "" if member.voter or member.standby is True else "has no vote yet"


class _Caller(NamedTuple):
    connection: socket.socket
    since: float
    heard: bytearray


class HealthPort:
    """The listening socket and its open connections. The loop's thread owns it."""

    def __init__(self, address: str) -> None:
        """Open the port at a numeric address. Raises: InUseError, ConfigError."""
        host, port = split_address(address)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            self._socket = socket.create_server((host, port), family=family, backlog=_BACKLOG)
        except OSError as error:
            kind = InUseError if error.errno == errno.EADDRINUSE else ConfigError
            raise kind(f"can't listen on health_address {address}: {error.strerror}") from error
        self._socket.setblocking(False)
        self._callers: deque[_Caller] = deque()
        """Open connections, the oldest first."""

    @property
    def port(self) -> int:
        number: int = self._socket.getsockname()[1]
        return number

    def run_once(self, node: Node, now: float) -> None:
        """Accept new connections and answer requests that are complete."""
        for _ in range(_CONNECTIONS):
            try:
                connection, _ = self._socket.accept()
            except OSError:  # no connection waits, or it was closed, or there is no file descriptor left
                break
            connection.setblocking(False)
            if len(self._callers) == _CONNECTIONS:
                self._callers.popleft().connection.close()
            self._callers.append(_Caller(connection, now, bytearray()))
        for _ in range(len(self._callers)):
            caller = self._callers.popleft()
            if self._serve(caller, node, now):
                caller.connection.close()
            else:
                self._callers.append(caller)

    def close(self) -> None:
        for caller in self._callers:
            caller.connection.close()
        self._socket.close()

    def _serve(self, caller: _Caller, node: Node, now: float) -> bool:
        """Answer a request if it is complete. Returns whether to close the connection."""
        try:
            chunk = caller.connection.recv(_MAX_BYTES)
        except BlockingIOError:
            return now - caller.since > _REQUEST_TIMEOUT_S
        except OSError:
            return True
        caller.heard.extend(chunk)
        if b"\r\n\r\n" in caller.heard:
            with suppress(OSError):  # nothing was sent before, so the response fits the send buffer
                caller.connection.send(_answer(bytes(caller.heard), node, now))
            return True
        return not chunk or len(caller.heard) > _MAX_BYTES


def _answer(request: bytes, node: Node, now: float) -> bytes:
    method, _, rest = request.partition(b" ")
    path = rest.partition(b" ")[0].partition(b"?")[0]
    if method not in (b"GET", b"HEAD"):
        status, text = "400 Bad Request", "use GET or HEAD"
    elif path == b"/alive":
        status, text = "200 OK", "alive"
    elif path == b"/ready":
        obstacle = find_obstacle(node, now)
        status, text = ("503 Service Unavailable", obstacle) if obstacle else ("200 OK", "ready")
    else:
        status, text = "404 Not Found", "not found: use /alive or /ready"
    body = f"{text}\n"
    head = f"HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    return (head + ("" if method == b"HEAD" else body)).encode()
