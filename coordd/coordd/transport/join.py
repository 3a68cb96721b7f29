"""The join port, where servers with the same cluster secret find each other, and agents find the
servers.

Its key pair is derived from the secret (`ClusterSecret`), so the handshake fails between servers
with different secrets. Each caller has its own key pair.
"""

from coordd.transport.clients import ClientSocket, open_router
from coordd.transport.security import Gate, KeyPair
from coordd.transport.sockets import Context, Socket

_QUEUE = 16
_REPORT_S = 60.0


class JoinSocket(ClientSocket):
    """The listening socket of the join port. One thread polls it periodically."""

    def __init__(self, router: Socket) -> None:
        super().__init__(router, unread_bounded=False, counted=True)
        self._next_report_at = 0.0

    @classmethod
    def open(cls, context: Context, pair: KeyPair, bind_address: str, gate: Gate, max_bytes: int) -> JoinSocket:
        """Listen on a numeric address. Port 0 takes a free port. Raises: InUseError, ConfigError."""
        socket = cls(open_router(context, _QUEUE, max_bytes))
        socket._listen(pair, bind_address, gate, "join")
        return socket

    def sender_key(self) -> str:
        """Return the authenticated public key of the last message's sender."""
        assert self._last is not None
        return str(self._last.get("User-Id"))

    def saw_wrong_secret(self, now: float) -> bool:
        """Return whether a caller with another secret has tried to connect. A refused caller
        retries forever, so this is true at most once a minute."""
        assert self._guarded is not None
        saw, self._guarded.wrong_key = self._guarded.wrong_key, False
        if not saw or now < self._next_report_at:
            return False
        self._next_report_at = now + _REPORT_S
        return True
