"""The replies of a single server, computed from the real replicated state without consensus or a disk.

`tests/unit/cli/small_cluster.py` serves them on real sockets.
"""

import time
from typing import Any

import msgspec

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.client.request_types import expect
from coordd.errors import DeniedError, InvalidError, NotFoundError
from coordd.messages.acl_query import Login
from coordd.messages.archive import FollowLog, LogPiece, SaveRequest, StateChunk
from coordd.messages.client import (
    Body,
    BootstrapRequest,
    ClusterHealth,
    HealthRequest,
    Info,
    InfoRequest,
    Keepalive,
    Ok,
    PeerInfo,
    Read,
    ReadResult,
    RemoveServersRequest,
    Renewed,
    RenewSession,
    ReplyBody,
    ServerHealth,
    ServerInfo,
    Servers,
    ServersRequest,
    Subscribe,
    TransferRequest,
    View,
    Write,
    Written,
)
from coordd.messages.command import Command, DestroySession, Transaction, command_decoder
from coordd.messages.query import ListSessions, Query, Sessions
from coordd.messages.renewals import DENIED, GONE, Renewal, RenewalResult
from coordd.server.requests.logins import login_command
from coordd.state.access.scopes import narrowed
from coordd.state.keys.transactions import visible
from coordd.types import make_server_id
from tests.unit.state.backups.exported import export_of
from tests.unit.state.harness import StateHarness


class OneServer:
    def __init__(self) -> None:
        self.world = StateHarness()
        server = make_server_id("a", "0" * 32)
        self.server = ServerInfo(server, "127.0.0.1:8300", "127.0.0.1:8301", "", True, True)
        self.cluster_id = self.cluster_name = ""

    def run(self, command: Command, client: int = 0, number: int = 0, lowest: int = 0) -> Any:
        self.world.time = time.time_ns()
        return self.world.run(command, client, number, lowest)

    def is_due(self, body: Body) -> bool:
        """Whether a blocking read has something new."""
        machine = self.world.machine
        return not isinstance(body, Read) or machine.topic_index(machine.topics(body.query)) > body.index

    def permissions(self, token: str) -> tuple[str, Authorizer]:
        """Raises: DeniedError."""
        if not self.world.machine.acl_enabled:
            return "", ALLOW_ALL
        found = self.world.machine.authorizer(token)
        if found is None:
            raise DeniedError("ACL token not found")
        return found

    def require(self, token: str, item: Command | Query | Body) -> tuple[str, Authorizer]:
        """As servers do. Raises: DeniedError."""
        accessor, authorizer = self.permissions(token)
        for permission in self.world.machine.required(item):
            permission.require(authorizer)
        return accessor, authorizer

    def answer(self, body: Body, token: str = "") -> ReplyBody:
        """At once, also to a blocking read. Raises: RequestError."""
        machine = self.world.machine
        if machine.required(body):
            self.require(token, body)
        match body:
            case Write():
                return Written(self._write(body, token))
            case Read(query=query) | Subscribe(query=query):
                accessor, authorizer = self.require(token, query)
                found = machine.query(query, authorizer, accessor)
                if isinstance(body, Subscribe):
                    return View(body.subscription, found.index, 0, found.value, filtered=found.filtered)
                return ReadResult(found.index, found.value, filtered=found.filtered)
            case RenewSession(batch=batch) if batch:
                return Renewed(0, results=tuple(map(self._renew, batch)))
            case RenewSession(session=session):
                if not body.only_look:
                    self.require(token, DestroySession(session))
                if not (alive := machine.sessions_alive({session})):
                    raise NotFoundError("there is no such session")
                return Renewed(alive[0].ttl_ms)
            case Login():
                return Written(self.run(login_command(machine, body, time.time_ns())))
            case SaveRequest():
                if not body.save:
                    self._export = export_of(machine, whole=body.whole)
                info = msgspec.structs.replace(self._export.info, cluster=self.cluster_name)
                return StateChunk("s", self._export.next(), info, self._export.other, self.cluster_id)
            case FollowLog(after=after):
                return LogPiece(self.cluster_id, tuple(self.world.log[after:]), 0)
            case HealthRequest():
                health = ServerHealth(self.server.id, "127.0.0.1:8300", True, True, True, 5, 2, 9, 1000)
                return ClusterHealth(True, 0, (health,))
            case ServersRequest():
                return Servers(self.cluster_id, self.cluster_name, (self.server,), 3)
            case InfoRequest():
                metrics = {"role": "leader", "term": self.world.term, "last_index": 9, "ready": True}
                return Info(metrics, (PeerInfo(self.server.id, "leader", 9, 0),))
            case BootstrapRequest() | Keepalive() | RemoveServersRequest() | TransferRequest():
                return Ok(1)
        raise InvalidError(f"the test says nothing about {type(body).__name__}")

    def _renew(self, part: Renewal) -> RenewalResult:
        machine = self.world.machine

        def ttl_ms(session: str) -> int:
            try:
                self.require(part.token, DestroySession(session))
            except DeniedError:
                return DENIED
            return next((alive.ttl_ms for alive in machine.sessions_alive({session})), GONE)

        ttls_ms = {session: ttl_ms(session) for session in part.sessions}
        described = [
            info
            for session in part.describe
            if ttls_ms[session] != DENIED
            for info in expect(
                machine.query(ListSessions(id=session), self.permissions(part.token)[1]).value, Sessions
            ).sessions
        ]
        return RenewalResult(tuple(ttls_ms.values()), described=tuple(described))

    def _write(self, body: Write, token: str) -> Any:
        command = command_decoder.decode(body.command)
        meant = self.world.machine.known_ids(command)
        _, authorizer = self.require(token, meant)
        if isinstance(meant, Transaction):
            meant = narrowed(meant.steps, authorizer)
        result = self.run(meant, body.client, body.number, body.lowest)
        return visible(result, authorizer) if isinstance(meant, Transaction) else result
