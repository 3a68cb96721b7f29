"""Puts etcd's API together, as a part of the agent."""

import asyncio
import socket
from collections.abc import Callable
from functools import partial

from coordd.client.aio import AsyncClient
from coordd.client.request_types import write_body, written
from coordd.errors import CoorddError
from coordd.messages.keyspace import SetHistory
from coordd.settings.config import split_address
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.access.tokens import Tokens
from coordd_agent.etcd import auth, grpc_health, kv, lease, lock, members, watch
from coordd_agent.etcd.caller import REQUEST_S, Backend
from coordd_agent.etcd.connection.gateway import JsonGateway
from coordd_agent.etcd.connection.grpc import Calls
from coordd_agent.etcd.connection.ports import FirstBytes
from coordd_agent.etcd.method import Method
from coordd_agent.etcd.probes import Probes
from coordd_agent.http.audit import Audit
from coordd_agent.http.connection.browsers import Browsers
from coordd_agent.http.connection.server import HttpServer
from coordd_agent.http.connection.tls import Certificates
from coordd_agent.requests.routing import Requests
from coordd_agent.settings import AgentSettings, HttpSettings

METHODS: tuple[Method, ...] = (
    *auth.METHODS,
    *grpc_health.METHODS,
    *kv.METHODS,
    *lease.METHODS,
    *lock.METHODS,
    *members.METHODS,
    *watch.METHODS,
)
AGAIN_S = 2.0
"""Pause before the cluster is asked again to keep a history."""
_ALL_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104  compared, not bound


class Api:
    def __init__(
        self,
        settings: AgentSettings,
        requests: Requests,
        authorizers: Authorizers,
        tokens: Tokens,
        client: AsyncClient,
        audit: Audit | None,
        address: Callable[[], str],
    ) -> None:
        """`address` returns the one at which others reach this host."""
        listening, port = split_address(settings.etcd.address)

        def url() -> str:
            host = address() if listening in _ALL_ADDRESSES else listening
            return f"{'https' if settings.etcd.tls else 'http'}://{f'[{host}]' if ':' in host else host}:{port}"

        self._authorizers = authorizers
        self._cluster = Backend(
            requests,
            authorizers,
            own_token=lambda: tokens.agent,
            default_token=lambda: tokens.default,
            url=url,
            connected=lambda: bool(client.connected),
            requests_per_s=(settings.http or HttpSettings()).requests_per_s,
            audit=audit,
            token_of=tokens.of_certificate,
            progress_s=settings.etcd.progress_s,
        )
        self._cluster.prepared.clear()

    def server(
        self, listener: socket.socket, limits: HttpSettings, browsers: Browsers, certificates: Certificates | None
    ) -> HttpServer:
        """Return a server for the API. `limits` are those for connections of the HTTP API."""
        gateway = JsonGateway(self._cluster, {path: one for one in METHODS for path in one.path.split()}, browsers)
        answers = Probes(self._cluster, gateway)
        calls = Calls(self._cluster, {method.name: method for method in METHODS}, answers)
        tls = certificates.context if certificates is not None else None
        speaks = partial(FirstBytes, calls, Probes(self._cluster, None))
        return HttpServer(answers, limits, listener, tls, self._authorizers.is_management, speaks)

    async def begin_history(self) -> None:
        """Ask the cluster to keep a history of keys, until it agrees, as it does once all servers
        can. If an operator has decided about the history, that stays."""
        while not await self._ask_for_history():  # noqa: ASYNC110  the cluster tells nobody when it can
            await asyncio.sleep(AGAIN_S)

    async def _ask_for_history(self) -> bool:
        try:
            command = write_body(SetHistory(first_use=True))
            written(await self._cluster.requests.write(command, self._cluster.own_token(), REQUEST_S))
            return True
        except CoorddError:
            return False
        finally:
            self._cluster.prepared.set()
