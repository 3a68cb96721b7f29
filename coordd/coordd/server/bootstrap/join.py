"""The join port, where servers that share a secret bootstrap a cluster and learn each other's keys.

While a server has no leader, it connects to the join ports of the servers in `join`. It sends the
bootstrap messages of `participant.py`, and a join request (`JoinRequest`). The response to that is the
cluster's server list. Its sender knows the secret and is trusted, so this server then connects to
and accepts the listed servers under their own keys. Only the leader admits servers, so this server
also connects to a leader that `join` lacks, assuming that all servers use the same join port.

Each member also sends an `Announcement` to the present, former and listed servers that it has no
connection with. A server that has lost its disk so finds its cluster, even if its `join` names no
other server.

A client that knows the public key derived from the secret may request the servers' names, addresses
and public keys, or a bootstrap, as on a client port. Everything else requires proof of the secret
itself. Any message may be lost: all are retransmitted, and promises are durable.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from msgspec.structs import replace

from coordd.backoff import time_to_work
from coordd.errors import CoorddError, NoLeaderError, RequestError, TransportError
from coordd.messages import reasons
from coordd.messages.bootstrap import BootstrapMessage, BootstrapReply, JoinRejected, JoinRequest
from coordd.messages.client import BootstrapRequest, Reply, ReplyBody, Request, Servers, ServersRequest
from coordd.messages.codec import encode_reply, unreadable_reply
from coordd.messages.join import (
    NOT_A_CLIENT_PORT,
    Announcement,
    Greeting,
    GreetingAnswer,
    decode_greeting_answer,
    decode_join_message,
    encode_greeting,
)
from coordd.server.bootstrap.participant import BootstrapParticipant
from coordd.server.deps import Deps
from coordd.server.listeners import Listeners
from coordd.server.members.bootstrap_state import BootstrapState
from coordd.server.rpc.replies import Waiter, error_body
from coordd.settings.formats import SERVER_ADDRESS, split_seed
from coordd.transport.clients import Connection
from coordd.transport.security import KeyPair
from coordd.types import server_name

_MESSAGES, _BYTES = 64, 1024 * 1024
"""Maximum messages and bytes received per loop iteration."""
_RESEND_S = 1.0
_MAX_CONNECTIONS = 32
"""Maximum number of outgoing connections."""
_ANSWER_S = 3.0
_MAX_BUDGET_MS = 3_600_000
_WARN_AFTER, _WARN_INTERVAL = 5.0, 60.0

_Answer: TypeAlias = BootstrapReply | Servers | JoinRejected


@dataclass(slots=True)
class _Connection:
    """A connection to one address."""

    name: str
    """Name of the server that should answer there, or "" if any server may."""
    seed: str
    connection: Connection
    begun: float
    unsent: list[bytes] = field(default_factory=list)
    """The newest messages, which wait for the connection."""
    cluster_id: str = ""
    """The cluster of the server that answers, once it has sent its list."""


class JoinPort:
    """One server's join port and its outgoing join connections. Owned by the loop's thread."""

    def __init__(
        self,
        deps: Deps,
        listeners: Listeners,
        pair: KeyPair,
        talk: BootstrapParticipant,
        state: BootstrapState,
        servers: Callable[[], Servers],
        *,
        join_request: Callable[[], JoinRequest],
        greeted: Callable[[JoinRequest], str],
        on_servers: Callable[[Servers, float, str], None],
        absent: Callable[[], Sequence[tuple[str, str]]] = list,
    ) -> None:
        """The listeners must include a join port and a secret.

        - `servers` returns this server's list of the cluster's servers.
        - `join_request` returns this server's join request.
        - `greeted` handles another server's join request, and returns why it is not admitted, or
          "".
        - `on_servers` handles a server list, with the name or address of its sender.
        - `absent` returns the name and host of each server to which the cluster is announced.
        """
        assert listeners.meeting is not None
        assert listeners.secret is not None
        self._socket = listeners.meeting
        self._secret = listeners.secret
        self._pair = pair
        self._proof = self._secret.prove(pair.public)
        seeds = map(split_seed, deps.settings.seeds)
        self._seeds = [(other, address) for other, address in seeds if other != deps.settings.name]
        self._settings = deps.settings
        self._links = deps.links
        self._unlisted_leader: tuple[str, str] | None = None
        """The name and presumed join address of the last reported leader, if `join` does not name it."""
        self._resolver = deps.resolver
        self._context = listeners.context
        self._participant = talk
        self._state = state
        self._servers = servers
        self._join_request = join_request
        self._greeted = greeted
        self._on_servers = on_servers
        self._absent = absent
        self._port = self._socket.address.rpartition(":")[2]
        self._announcers: dict[str, str] = {}
        """The join addresses of the members that have announced the cluster, by name."""
        self._reported: Servers | None = None
        """The newest server list from a member, while this server belongs to no cluster."""
        self._log = deps.log
        self._connections: dict[str, _Connection] = {}
        """Open calls by numeric address."""
        self._errors: dict[str, str] = {}
        """Why a server was unreachable, keyed by its entry in `join`."""
        self._leader_at = -math.inf
        """When a server last reported a leader. In that case `notices.py` explains how this server
        can join."""
        self._resend_at = 0.0
        self._alone_since: float | None = None
        self._warned_at = 0.0
        self._last_warning = ""

    def run_once(self, now: float, *, alone: bool) -> None:
        """Serve the join port, and contact the other servers if this one has no leader (`alone`).
        Raises: StorageError, ConfigError."""
        self._answer(now)
        if not alone:
            self._alone_since = self._unlisted_leader = None
            self._announcers = {}
        elif self._alone_since is None:
            self._alone_since = self._resend_at = now
        if now >= self._resend_at:
            self._resend_at = now + _RESEND_S
            self._resend(now, alone=alone)
        for address, call in list(self._connections.items()):
            self._advance(address, call, now)
        if alone:
            self._warn_of_unreachable_leader(now)
            self._explain(now)

    def hang_up(self) -> None:
        for call in self._connections.values():
            call.connection.close()
        self._connections = {}
        self._unlisted_leader = None

    # --- answering ----------------------------------------------------------------------------------------------------

    def _answer(self, now: float) -> None:
        if self._socket.saw_wrong_secret(now):
            self._log.warning(
                "a server or agent with another secret tried to connect",
                port=self._socket.address,
                advice="use the same secret on all servers and agents",
            )
        for connection, frame in self._socket.iter_messages(_MESSAGES, _BYTES):
            try:
                message = decode_join_message(frame)
            except TransportError as error:
                if (reply := unreadable_reply(frame, error, "server")) is not None:
                    self._socket.send(connection, encode_reply(reply))
                continue
            if isinstance(message, Request):
                self._serve(connection, message, now)
                continue
            if self._secret.is_proved(self._socket.sender_key(), message.proof):
                for answer in self._handle_message(message.message, now):
                    self._socket.send(connection, encode_greeting(GreetingAnswer(answer)))

    def _serve(self, connection: bytes, request: Request, now: float) -> None:
        """Respond to an agent or client, which uses this port until it knows the servers."""

        def reply(body: ReplyBody) -> None:
            self._socket.send(connection, encode_reply(Reply(request.id, body)))

        if isinstance(request.body, BootstrapRequest):
            deadline = now + time_to_work(min(request.budget_ms, _MAX_BUDGET_MS) / 1000, share=0.2)
            try:
                self._state.request(request.body, Waiter(b"", request.id, deadline, then=reply, token=request.token))
            except RequestError as error:
                reply(error_body(error))
            else:
                self._resend_at = min(self._resend_at, now + _RESEND_S / 10)
            return
        servers = self._servers()
        if not servers.cluster_id and self._reported is not None:
            servers = self._reported  # clients follow only a list with their cluster's id
        if not servers.servers:
            reply(error_body(NoLeaderError(self._state.next_step())))
        elif isinstance(request.body, ServersRequest):
            reply(replace(servers, state=None))
        else:
            reply(error_body(NoLeaderError(NOT_A_CLIENT_PORT, reason=reasons.JOIN_PORT)))

    def _handle_message(self, message: BootstrapMessage | JoinRequest | Announcement, now: float) -> list[_Answer]:
        if isinstance(message, Announcement):
            return self._handle_announcement(message, now)
        if not isinstance(message, JoinRequest):
            answer = self._participant.heard(message)
            return [answer] if answer else []
        if message.member.public_key != self._socket.sender_key():
            return []  # a server may introduce only itself
        reason = self._greeted(message)
        return [self._servers(), *([JoinRejected(reason)] if reason else [])]

    def _handle_announcement(self, announcement: Announcement, now: float) -> list[_Answer]:
        """Learn the cluster's members, and where to request admission. Answer only another cluster."""
        servers, key = announcement.servers, self._socket.sender_key()
        sender = next((server for server in servers.servers if key in (server.public_key, server.next_key)), None)
        if sender is None or key == self._pair.public or servers.cluster_name != self._settings.cluster_name:
            return []
        name = server_name(sender.id)
        if self._links.cluster_id not in ("", servers.cluster_id):
            self._on_servers(servers, now, name)
            return [self._servers()]
        has_room = name in self._announcers or len(self._announcers) < _MAX_CONNECTIONS
        if has_room and SERVER_ADDRESS.find_error(announcement.join_address) is None:
            self._announcers[name] = announcement.join_address
        self._handle_servers(servers, now, name)
        return []

    def _handle_servers(self, servers: Servers, now: float, sender: str) -> None:
        is_newest = self._reported is None or servers.index >= self._reported.index
        if is_newest and servers.cluster_id and servers.cluster_name == self._settings.cluster_name:
            self._reported = servers
        self._on_servers(servers, now, sender)

    # --- calling ------------------------------------------------------------------------------------------------------

    def _resend(self, now: float, *, alone: bool) -> None:
        absent = self._absent_addresses()
        leader = [self._unlisted_leader] if self._unlisted_leader else []
        # Of several entries with one address, the last one wins.
        self._connect([*absent, *leader, *self._announcers.items(), *self._seeds] if alone else absent, now)
        for call in self._connections.values():
            call.unsent = []
        if alone:
            self._enqueue(self._participant.run_once())
            self._enqueue([("", self._join_request())])
        if absent:
            self._enqueue([("", Announcement(self._servers(), f"{self._own_host()}:{self._port}"))])

    def _own_host(self) -> str:
        return self._join_request().member.raft_address.rpartition(":")[0]

    def _absent_addresses(self) -> list[tuple[str, str]]:
        """Return where absent servers may listen: at their entries in `join`, and on their last hosts."""
        listed, absent = dict(self._seeds), self._absent()
        for name, _ in absent:
            # It may return at a new address, and would bootstrap before a lookup with backoff finds it.
            if self._settings.auto_bootstrap and self._settings.expected_names == (name,):
                self._resolver.refresh(listed[name])
        addresses = [listed[name] for name, _ in absent if name in listed]
        addresses += [f"{host}:{self._port}" for _, host in absent if host and host != self._own_host()]
        return [("", address) for address in addresses]

    def _connect(self, seeds: Sequence[tuple[str, str]], now: float) -> None:
        """Open missing connections, and replace those to names that have another address now."""
        wanted: dict[str, tuple[str, str]] = {}
        self._errors = {seed: self._errors[seed] for _, seed in seeds if seed in self._errors}
        for name, seed in seeds:
            addresses = [self._resolver.choose(seed)] if name else self._resolver.addresses(seed)
            wanted |= {address: (name, seed) for address in addresses if address}
            if fault := self._resolver.error(seed):
                self._errors[seed] = fault
        for address in [
            known for known, call in self._connections.items() if wanted.get(known) != (call.name, call.seed)
        ]:
            self._connections.pop(address).connection.close()
        for address, (name, seed) in list(wanted.items())[:_MAX_CONNECTIONS]:
            if address not in self._connections:
                try:
                    connection = Connection.to_server(self._context, address, self._secret.pair.public, self._pair)
                except CoorddError as error:
                    self._errors[seed] = str(error)
                    continue
                self._connections[address] = _Connection(name, seed, connection, now)

    def _enqueue(self, messages: Sequence[tuple[str, BootstrapMessage | JoinRequest | Announcement]]) -> None:
        """Queue messages, each for the server with that name. "" stands for all servers."""
        for call in self._connections.values():
            addressed = [message for name, message in messages if name in ("", call.name)]
            call.unsent += [encode_greeting(Greeting(self._proof, message)) for message in addressed]

    def _advance(self, address: str, call: _Connection, now: float) -> None:
        connection = call.connection
        if connection.up:
            self._errors.pop(call.seed, None)
            for frame in call.unsent:
                connection.send(frame)
            call.unsent = []
        elif connection.lost or connection.rejected:
            if connection.rejected:
                self._errors[call.seed] = f"{address} rejected this server: check that both have the same secret"
            del self._connections[address]
            connection.close()
            self._resolver.failed(call.seed, address)
            return
        elif now - call.begun > _ANSWER_S:
            self._errors[call.seed] = f"no response from {address}"
            self._resolver.failed(call.seed, address)
        for frame in connection.receive(_MESSAGES):
            try:
                answer = decode_greeting_answer(frame)
            except TransportError as error:
                self._log.warning("unreadable join response", address=address, reason=str(error))
                continue
            if isinstance(answer, Servers):
                call.cluster_id = answer.cluster_id
                if any(server.leader for server in answer.servers):
                    self._leader_at = now
                    self._note_leader(answer, address)
                listed = (name for name, seed in self._seeds if name and seed == call.seed)
                self._handle_servers(answer, now, call.name or next(listed, address))
            elif isinstance(answer, JoinRejected):
                # Another cluster's advice is not passed on: it could make an operator delete this data.
                if self._links.cluster_id in ("", call.cluster_id):
                    self._state.refused(answer.reason)
            else:
                self._enqueue(self._participant.answered(call.name, answer))

    def _note_leader(self, answer: Servers, reported_by: str) -> None:
        """Record the leader in a server list from the join port at the address `reported_by`."""
        is_own_cluster = self._links.cluster_id in ("", answer.cluster_id)
        if not is_own_cluster or answer.cluster_name != self._settings.cluster_name:
            return
        leader = next(server for server in answer.servers if server.leader)
        name, host = server_name(leader.id), leader.raft_address.rpartition(":")[0]
        reporter_host, _, port = reported_by.rpartition(":")
        known = self._unlisted_leader
        if name == self._settings.name or name in self._announcers or name in dict(self._seeds):
            self._unlisted_leader = None
        elif known is None or host == reporter_host or (known[0], known[1].rpartition(":")[0]) != (name, host):
            self._unlisted_leader = name, f"{host}:{port}"

    def _warn_of_unreachable_leader(self, now: float) -> None:
        if self._unlisted_leader is None or now > self._leader_at + 2 * _RESEND_S:  # it may have failed
            return
        name, address = self._unlisted_leader
        if (error := self._errors.get(address)) and error != self._last_warning:
            self._last_warning = error
            self._log.warning(f"can't reach the leader {name}: {error}", advice="add its join address to `join`")

    def _explain(self, now: float) -> None:
        """Log why this server has not joined yet: after a few seconds, when the reason changes, and
        once a minute."""
        if now < self._leader_at + _WARN_INTERVAL or self._alone_since is None:
            return
        if now < max(self._alone_since, self._warned_at) + _WARN_AFTER:
            return
        reasons = "; ".join(sorted({*self._participant.obstacles.values(), *self._errors.values()}))
        if reasons and (reasons != self._last_warning or now >= self._warned_at + _WARN_INTERVAL):
            self._last_warning, self._warned_at = reasons, now
            self._log.warning(f"{'no leader' if self._links.cluster_id else 'no cluster yet'}: {reasons}")
