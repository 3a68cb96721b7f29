"""The join port, where servers with the same cluster secret find each other, and agents find the
servers.

Its key pair is derived from the secret (`ClusterSecret`), so the handshake fails between servers
with different secrets. Each caller has its own key pair.
"""

import zmq

from coordd.transport.clients import ClientSocket
from coordd.transport.security import Gate, KeyPair
from coordd.transport.sockets import Context, Socket, bind, endpoint, open_socket, readable, set_io_thread

_QUEUE = 16
_MONITOR_PAUSE_SECONDS = 60.0


class JoinSocket(ClientSocket):
    """The listening socket of the join port. One thread polls it periodically."""

    def __init__(self, router: Socket, address: str) -> None:
        super().__init__(router, address, unread_bounded=False)
        self._failures: Socket | None = None
        self._monitor_at = 0.0

    @classmethod
    def open(cls, context: Context, pair: KeyPair, bind_address: str, gate: Gate, max_bytes: int) -> "JoinSocket":
        """Listen on a numeric address. Port 0 takes a free port. Raises: InUseError, ConfigError."""
        router = open_socket(context, zmq.ROUTER, queue=_QUEUE, max_bytes=max_bytes)
        router.setsockopt(zmq.ROUTER_MANDATORY, 1)
        set_io_thread(router, context, servers=False)
        gate.secure_server(router, "client", pair)
        bind(router, endpoint(router, bind_address), bind_address)
        return cls(router, router.getsockopt_string(zmq.LAST_ENDPOINT).removeprefix("tcp://"))

    def sender_key(self) -> str:
        """Return the authenticated public key of the last message's sender."""
        assert self._last is not None
        return str(self._last.get("User-Id"))

    def saw_wrong_secret(self, now: float) -> bool:
        """Return whether a caller with another secret has tried to connect.

        After a failed handshake, monitoring stops for a minute: a refused caller retries forever,
        and ZeroMQ's thread blocks if its monitor events are not read.
        """
        if self._failures is None:
            if now >= self._monitor_at:
                self._failures = self._router.get_monitor_socket(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
            return False
        if not readable(self._failures):
            return False
        event = self._failures.recv_multipart(zmq.NOBLOCK)[0]
        self._stop_monitor()
        self._monitor_at = now + _MONITOR_PAUSE_SECONDS
        return int.from_bytes(event[2:6], "little") == zmq.Event.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC

    def close(self) -> None:
        self._stop_monitor()
        super().close()

    def _stop_monitor(self) -> None:
        if self._failures is not None:
            self._router.disable_monitor()
            self._failures.close()
            self._failures = None
