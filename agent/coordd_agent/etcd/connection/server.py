"""Assembles the etcd API server inside the agent."""

import socket
import ssl
from collections.abc import Callable
from functools import partial

from coordd import limits
from coordd.client.cluster_connection import ClusterConnection
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.access.tokens import Tokens
from coordd_agent.catalog.etcd_endpoint import etcd_endpoint
from coordd_agent.etcd import auth, history, kv, lease, lock, members, watch
from coordd_agent.etcd.caller import Backend
from coordd_agent.etcd.connection import grpc_health
from coordd_agent.etcd.connection.gateway import JsonGateway
from coordd_agent.etcd.connection.grpc import Calls
from coordd_agent.etcd.connection.multiplexer import ProtocolDetector
from coordd_agent.etcd.method import Method
from coordd_agent.etcd.probes import Probes
from coordd_agent.httpserver.audit import Audit
from coordd_agent.httpserver.cross_origin import CrossOriginGuard
from coordd_agent.httpserver.protocol import BodyMemory
from coordd_agent.httpserver.rate_limit import RateLimiter
from coordd_agent.httpserver.server import HttpServer, for_etcd
from coordd_agent.requests.dispatch import Requests
from coordd_agent.settings import AgentSettings, HttpSettings
from coordd_agent.views.replicas import Replicas

METHODS: tuple[Method, ...] = (
    *(method._replace(max_bytes=limits.ETCD_AUTH_REQUEST.size) for method in auth.METHODS),
    *grpc_health.METHODS,
    *kv.METHODS,
    *lease.METHODS,
    *lock.METHODS,
    *members.METHODS,
    *watch.METHODS,
)


class Api:
    def __init__(
        self,
        settings: AgentSettings,
        requests: Requests,
        replicas: Replicas,
        authorizers: Authorizers,
        tokens: Tokens,
        client: ClusterConnection,
        audit: Audit | None,
        address: Callable[[], str],
        rates: RateLimiter,
    ) -> None:
        """`address` returns this host's advertised address."""
        self._cluster_id = lambda: client.foreign_cluster_id or client.cluster_id
        self._cluster = Backend(
            requests.queued(),
            authorizers,
            own_token=lambda: tokens.agent,
            default_token=lambda: tokens.default,
            endpoint=lambda: etcd_endpoint(settings, address()),
            connected=lambda: bool(client.connected),
            rates=rates,
            audit=audit,
            token_of=tokens.of_certificate,
            progress_s=settings.etcd.progress_s,
            replicas=replicas,
            budget=requests.budget,
            leader_term=lambda: client.leader_term,
        )
        self._cluster.prepared.clear()
        self._cluster.health.is_starting = True

    def server(
        self,
        listener: socket.socket,
        limits: HttpSettings,
        browsers: CrossOriginGuard,
        tls: ssl.SSLContext | None,
        memory: BodyMemory,
    ) -> HttpServer:
        """Return the etcd API server. It uses the HTTP API's connection `limits`."""
        gateway = JsonGateway(
            self._cluster, {path: method for method in METHODS for path in method.path.split()}, browsers
        )
        answers = Probes(self._cluster, gateway)
        calls = Calls(self._cluster, {method.name: method for method in METHODS}, answers)
        protocol_factory = partial(ProtocolDetector, calls, Probes(self._cluster, None))
        return HttpServer(
            answers,
            for_etcd(limits),
            listener,
            tls,
            protocol_factory=protocol_factory,
            memory=memory,
            drain=gateway.drain,
        )

    async def enable_history(self, is_enrolling: Callable[[], bool]) -> None:
        await history.enable_history(self._cluster, is_enrolling)

    async def keep_history_enabled(self, is_enrolling: Callable[[], bool]) -> None:
        await history.enable_in_each_cluster(self._cluster, is_enrolling, self._cluster_id)

    def is_ready(self) -> bool:
        """Return whether the cluster has been prepared for etcd's clients."""
        return not self._cluster.health.is_starting
