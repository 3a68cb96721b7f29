"""Blocking clients of Consul's HTTP API and etcd's gRPC API. Several threads may share one."""

import contextlib
import http.client
import json
from typing import Any

from tests.bench.faults.network import SERVERS

HTTP_PORT, DNS_PORT, ETCD_PORT = 8500, 8600, 2379
TOKEN = "application-secret"
"""coordd's restricted token. The other products run without access control."""
TIMEOUT_S = 10.0


class RequestError(Exception):
    """A request failed or timed out."""


class HttpApi:
    """Opens a connection for each request, so that no request waits for another."""

    def __init__(self, address: str, port: int = HTTP_PORT, token: str = "") -> None:
        self._address, self._port = address, port
        self._headers = {"X-Consul-Token": token} if token else {}

    def request(self, method: str, path: str, body: bytes | None = None, timeout_s: float = TIMEOUT_S) -> bytes:
        with contextlib.closing(http.client.HTTPConnection(self._address, self._port, timeout_s)) as connection:
            try:
                connection.request(method, path, body, self._headers)
                response = connection.getresponse()
                content = response.read()
            except (OSError, http.client.HTTPException) as error:
                raise RequestError(f"{method} {path}: {error!r}") from error
        if response.status != 200:
            raise RequestError(f"{method} {path}: {response.status} {content[:200]!r}")
        return content

    def call(self, method: str, path: str, document: object = None) -> Any:
        body = None if document is None else json.dumps(document).encode()
        return json.loads(self.request(method, path, body) or b"null")

    def try_call(self, method: str, path: str, document: object = None) -> Any:
        """Return the decoded response, or None if the request fails."""
        with contextlib.suppress(RequestError):
            return self.call(method, path, document)

    def put(self, key: str, value: bytes, timeout_s: float = TIMEOUT_S) -> None:
        self.request("PUT", f"/v1/kv/{key}", value, timeout_s)

    def get(self, key: str, timeout_s: float = TIMEOUT_S) -> None:
        self.request("GET", f"/v1/kv/{key}?raw", None, timeout_s)


class EtcdApi:
    """Balances as etcd's Go client does: round robin over the connected endpoints, and no retry of a sent write.

    A ping without a response removes an endpoint. The times are those of etcdctl, whose interval of 2 s grpc-go
    raises to 10 s.
    """

    def __init__(self) -> None:
        import grpc  # its threads would not survive the fork of a trial

        from coordd_agent.etcd.connection import wire

        options = {
            "grpc.lb_policy_name": "round_robin",
            "grpc.keepalive_time_ms": 10_000,
            "grpc.keepalive_timeout_ms": 6_000,
            "grpc.http2.ping_timeout_ms": 6_000,
            "grpc.http2.max_pings_without_data": 0,
            "grpc.use_local_subchannel_pool": 1,
            "grpc.enable_http_proxy": 0,
        }
        endpoints = ",".join(f"{server.address}:{ETCD_PORT}" for server in SERVERS)
        self._channel = grpc.insecure_channel(f"ipv4:{endpoints}", list(options.items()))
        self._error, self._message_class = grpc.RpcError, wire.message_class

    def put(self, key: str, value: bytes, timeout_s: float = TIMEOUT_S) -> None:
        self._call("Put", timeout_s, key=key.encode(), value=value)

    def get(self, key: str, timeout_s: float = TIMEOUT_S) -> None:
        self._call("Range", timeout_s, key=key.encode())

    def _call(self, method: str, timeout_s: float, **fields: bytes) -> None:
        request = self._message_class(f"{method}Request")(**fields).SerializeToString()
        try:
            self._channel.unary_unary(f"/etcdserverpb.KV/{method}")(request, timeout_s, wait_for_ready=True)
        except self._error as error:
            raise RequestError(f"{method}: {error.code().name} {error.details()}") from error


def connect(product: str) -> HttpApi | EtcdApi:
    """Return a client for a program on a client host."""
    if product.startswith("etcd"):
        return EtcdApi()
    return HttpApi("127.0.0.1", token=TOKEN if product == "coordd" else "")
