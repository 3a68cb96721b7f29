"""A server's listening sockets."""

from coordd.errors import ConfigError
from coordd.messages.join import MAX_JOIN_BYTES
from coordd.processes.file_access import exposure
from coordd.processes.log_output import Log
from coordd.resolver.host_address import await_bind_address
from coordd.server.health_port import HealthPort
from coordd.server.peers.roster import contacts_in
from coordd.server.settings import ServerSettings
from coordd.settings.formats import JOIN_PORT, split_server_address, with_port
from coordd.transport.clients import ClientSocket, close_context, open_context
from coordd.transport.guard import Limits, Port, Reason
from coordd.transport.join import JoinSocket
from coordd.transport.peers import PeerSockets
from coordd.transport.security import ClusterSecret, Gate, KeyPair, read_cluster_secret

_REASONS: dict[Reason, str] = {
    "handshake": "its handshake is too large",
    "message": "its message is too large",
    "memory": "all connections together have too many unread bytes",
    "replies": "all connections together have too many replies that their clients do not read",
    "connections": "too many connections; raise limits.connections and the limit on open files",
    "connections_per_address": "too many connections from this address; raise limits.connections_per_address,"
    " limits.connections and the limit on open files",
}


class Listeners:
    """All listening sockets of one server, open from construction until `close`. Raises:
    ConfigError, InUseError, TransportError; no socket stays open after an error."""

    def __init__(self, settings: ServerSettings, pair: KeyPair, log: Log) -> None:
        self.secret = cluster_secret(settings)
        if settings.secret_file and (warning := exposure(settings.secret_file)):
            log.warning(warning)
        self.logs_refused_keys = self.secret is None
        """Whether rejected keys are logged. Off while servers with a shared secret bootstrap: they
        learn the membership at different times, and briefly reject each other."""
        self.has_refused_peer = False
        """Whether a server with an unknown key has tried to connect to the Raft port."""
        self.context = open_context(threads=2)
        self._log = log
        self._opened: list[PeerSockets | ClientSocket | Gate | HealthPort] = []
        self.health: HealthPort | None = None
        try:
            limits = Limits(settings.limits.connections, settings.limits.connections_per_address)
            self.gate = Gate(self.context, self._log_refused_key, limits, self._log_disconnect)
            self._opened.append(self.gate)
            self.gate.accept(contact.public_key for contact in contacts_in(settings))
            raft_address, client_address = (
                await_bind_address(configured, log) for configured in (settings.raft_address, settings.client_address)
            )
            self.peers = PeerSockets(self.context, pair, raft_address, self.gate)
            self._opened.append(self.peers)
            self.clients = ClientSocket.on_network(self.context, pair, client_address, self.gate)
            self._opened.append(self.clients)
            self.meeting: JoinSocket | None = None
            if self.secret is not None:
                host, _ = split_server_address(settings.raft_address)
                address = await_bind_address(settings.join_listen_address or with_port(host, JOIN_PORT), log)
                self.meeting = JoinSocket.open(self.context, self.secret.pair, address, self.gate, MAX_JOIN_BYTES)
                self._opened.append(self.meeting)
            if settings.health_address:
                self.health = HealthPort(await_bind_address(settings.health_address, log))
                self._opened.append(self.health)
        except BaseException:
            self.close()
            raise

    @property
    def join_port(self) -> int:
        """Return the number of the join port, or 0 if the server has none."""
        return int(self.meeting.address.rpartition(":")[2]) if self.meeting is not None else 0

    def _log_refused_key(self, listener: str, key: str) -> None:
        """Log a refused key. The gate calls this on its own thread."""
        self.has_refused_peer |= listener == "raft"
        if self.logs_refused_keys:
            self._log.warning("key refused", door=listener, key=key)

    def _log_disconnect(self, port: Port, address: str, reason: Reason) -> None:
        """Log a connection that exceeded a limit. The gate calls this on its own thread."""
        self._log.warning("connection closed at a limit", port=port, address=address, reason=_REASONS[reason])

    def close(self) -> None:
        for opened in reversed(self._opened):  # the sockets use the gate, so it is closed after them
            opened.close()
        close_context(self.context)


def cluster_secret(settings: ServerSettings) -> ClusterSecret | None:
    """Return the cluster's shared secret, or None. Raises: ConfigError."""
    if settings.secret_file is not None:
        return read_cluster_secret(settings.secret_file)
    try:
        return ClusterSecret(settings.secret) if settings.secret else None
    except ConfigError as error:
        raise ConfigError(f"secret: {error}") from error
