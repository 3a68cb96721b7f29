"""Advertises the agent's etcd endpoint in two fields of its node, for the member lists of other agents.

The *scope* says which clients can use the URL. It names the transport (plain, TLS, or TLS with client
certificates), and for a loopback address also the host:

    {"etcd_url": "https://10.0.0.1:2379", "etcd_scope": "mtls"}
    {"etcd_url": "http://127.0.0.1:2379", "etcd_scope": "plain@3f2a9c0d41b7e865"}
"""

import contextlib
import hashlib
import os
import socket
from functools import cache
from typing import NamedTuple

from coordd.access.host_proofs import mark_of, proofs_of_host
from coordd.messages.validation import is_unspecified
from coordd.resolver.host_address import is_reachable
from coordd.settings.formats import split_host_port
from coordd_agent.settings import AgentSettings

URL_FIELD, SCOPE_FIELD = "etcd_url", "etcd_scope"


class EtcdEndpoint(NamedTuple):
    url: str = ""
    transport: str = "plain"
    is_loopback: bool = False

    @property
    def loopback_scope(self) -> str:
        """The scope of loopback endpoints on this host with the same transport."""
        return f"{self.transport}@{_loopback_id()}"

    def node_fields(self) -> dict[str, str]:
        if not self.url:
            return {}
        return {URL_FIELD: self.url, SCOPE_FIELD: self.loopback_scope if self.is_loopback else self.transport}


def etcd_endpoint(settings: AgentSettings, node_address: str) -> EtcdEndpoint:
    """Return the agent's endpoint. Its URL is empty if etcd's API is off."""
    if not settings.etcd.address:
        return EtcdEndpoint()
    host, port = split_host_port(settings.etcd.advertise or settings.etcd.address)
    if is_unspecified(host):
        host = node_address
    scheme, transport = "http", "plain"
    if settings.etcd.tls:
        scheme, transport = "https", "mtls" if settings.http and settings.http.tls.client_ca_file else "tls"
    return EtcdEndpoint(f"{scheme}://{f'[{host}]' if ':' in host else host}:{port}", transport, is_local_only(host))


def is_local_only(host: str) -> bool:
    """Return whether other hosts can't connect to this address or name."""
    return host == "localhost" or not is_reachable(host)


@cache
def _loopback_id() -> str:
    """Return an id that processes share if they have the same loopback interface."""
    parts = [socket.gethostname(), *map(mark_of, proofs_of_host())]
    with contextlib.suppress(OSError):  # containers on one host differ in their network namespaces
        parts.append(os.readlink("/proc/self/ns/net"))
    return hashlib.sha256(" ".join(parts).encode()).hexdigest()[:16]
