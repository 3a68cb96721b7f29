"""An agent's injected dependencies: real ones in the daemon, virtual ones in the simulator."""

import random
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from coordd.access.host_proofs import proofs_of_host
from coordd.client.connections.links import Connector
from coordd.transport.clients import ClientSocket, Connection, Context
from coordd_agent import etcd
from coordd_agent.dns import server as dns_server
from coordd_agent.dns.recursors import ListNameServers, resolv_conf_servers
from coordd_agent.httpserver import server as http_server
from coordd_agent.settings import EtcdSettings

_freebind_dns = partial(dns_server.bind, freebind=True)
_freebind_http = partial(http_server.bind, freebind=True)


@dataclass(frozen=True, kw_only=True)
class Deps:
    """The agent's connections, listeners and host. Its timers and threads come from the running event
    loop, and its files from the settings."""

    connector: Connector = Connection
    bind_dns: Callable[[str], tuple[socket.socket, socket.socket]] = dns_server.bind
    bind_http: Callable[[str], socket.socket] = http_server.bind
    bind_etcd: Callable[[EtcdSettings], socket.socket | None] = etcd.listen
    bind_local: Callable[[Context, Path], ClientSocket] = ClientSocket.on_path
    hostname: Callable[[], str] = field(default_factory=lambda: socket.gethostname)
    host_proofs: Callable[[], tuple[str, ...]] = proofs_of_host
    name_servers: ListNameServers = resolv_conf_servers
    rng: random.Random = field(default_factory=random.Random)
    """Shuffles DNS answers."""
    freebind_dns: Callable[[str], tuple[socket.socket, socket.socket]] = _freebind_dns
    freebind_http: Callable[[str], socket.socket] = _freebind_http
    """Like `bind_dns` and `bind_http`, for an address that the host does not have yet."""
