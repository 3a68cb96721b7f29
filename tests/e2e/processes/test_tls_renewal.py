"""A real agent, configured only by environment variables, follows a mounted Kubernetes Secret."""

import contextlib
import http.client
import os
import shutil
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import psutil
import pytest
from cryptography.hazmat.primitives import serialization

from coordd_agent.etcd.connection import wire
from tests.support import fork_server
from tests.support.certificates import self_sign
from tests.support.cluster import ServerCluster
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

HOST = "127.0.0.1"


class Identity:
    """A self-signed certificate for NAME.example, which serves as the server's, the client's and the CA's.

    The key is in PKCS#1 or SEC 1, which is cert-manager's default.
    """

    def __init__(self, directory: Path, name: str, *, with_rsa: bool) -> None:
        self.host = f"{name}.example"
        self.certificate, self.key = directory / f"{name}.crt", directory / f"{name}.key"
        self_sign(self.certificate, self.key, name, self.host, with_rsa=with_rsa)
        key = serialization.load_pem_private_key(self.key.read_bytes(), None)
        form = serialization.PrivateFormat.TraditionalOpenSSL
        self.key.write_bytes(key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption()))
        assert f"BEGIN {'RSA' if with_rsa else 'EC'} PRIVATE KEY" in self.key.read_text()

    def client(self, version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> ssl.SSLContext:
        """Return a context that accepts any server, so that only the server can reject a connection."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, version
        context.load_cert_chain(self.certificate, self.key)
        return context


class Pod:
    def __init__(self, cluster: ServerCluster, directory: Path) -> None:
        self.old, self.new = Identity(directory, "old", with_rsa=True), Identity(directory, "new", with_rsa=False)
        self.dns, self.http, self.https, self.etcd = own_ports(4)
        self.secret, self.log = directory / "tls", directory / "log"
        self.mount(self.old)
        settings = {
            "NODE": "pod",
            "ADDRESS": HOST,
            "DATA_DIR": directory / "data",
            "LOCAL_SOCKET": cluster.directory / "pod.sock",
            "SERVERS": ",".join(f"{server.client_address}@{server.public_key}" for server in cluster.servers),
            "DNS_ADDRESS": f"{HOST}:{self.dns}",
            "HTTP_ADDRESS": f"{HOST}:{self.http}",
            "HTTP_TLS_ADDRESS": f"{HOST}:{self.https}",
            "HTTP_TLS_CERT_FILE": self.secret / "tls.crt",
            "HTTP_TLS_KEY_FILE": self.secret / "tls.key",
            "HTTP_TLS_CLIENT_CA_FILE": self.secret / "ca.crt",
            "ETCD_ADDRESS": f"{HOST}:{self.etcd}",
            "ETCD_TLS": "true",
        }
        variables = {f"COORDD_AGENT_{name}": str(value) for name, value in settings.items()}
        with self.log.open("wb") as log:
            self.process = fork_server.start("coordd-agent", [], {**os.environ, **variables}, stderr=log.fileno())

    def mount(self, identity: Identity) -> None:
        """Update the volume as kubelet does, by replacing the link `..data`."""
        version, data = self.secret / f"..{identity.host}", self.secret / "..data"
        version.mkdir(parents=True)
        previous = data.resolve() if data.is_symlink() else None
        files = {"tls.crt": identity.certificate, "tls.key": identity.key, "ca.crt": identity.certificate}
        for name, source in files.items():
            shutil.copy(source, version / name)
            (version / name).chmod(0o440)
            os.utime(version / name, (0, 0))
            if previous is None:
                (self.secret / name).symlink_to(f"..data/{name}")
        (self.secret / "..data_tmp").symlink_to(version.name)
        (self.secret / "..data_tmp").replace(data)
        if previous is not None:
            shutil.rmtree(previous)

    def renew(self) -> None:
        self.mount(self.new)
        wait_for(lambda: self.status(self.https, self.new.client(), self.new.host) == 200, "the new certificate")

    def connect(self, port: int, context: ssl.SSLContext, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
        return context.wrap_socket(socket.create_connection((HOST, port), TIMEOUT_S), session=session)

    def read(self, connection: ssl.SSLSocket, host: str = HOST) -> int:
        """Send a read to Consul's API or to etcd's JSON gateway, and return the status."""
        is_etcd = connection.getpeername()[1] == self.etcd
        line, body = ("POST /v3/kv/range", '{"key": "YQ=="}') if is_etcd else ("GET /v1/catalog/nodes", "")
        connection.sendall(f"{line} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        with http.client.HTTPResponse(connection) as response:
            response.begin()
            response.read()
            return response.status

    def status(
        self, port: int, context: ssl.SSLContext, host: str = HOST, session: ssl.SSLSession | None = None
    ) -> int | None:
        """Read on a new connection. Return None if the connection is rejected."""
        with contextlib.suppress(ssl.SSLError, ConnectionError), self.connect(port, context, session) as connection:
            return self.read(connection, host)
        return None

    def channel(self, identity: Identity) -> grpc.Channel:
        certificate = identity.certificate.read_bytes()
        credentials = grpc.ssl_channel_credentials(certificate, identity.key.read_bytes(), certificate)
        return grpc.secure_channel(
            f"{HOST}:{self.etcd}", credentials, [("grpc.ssl_target_name_override", identity.host)]
        )


@pytest.fixture
def pod(cluster: ServerCluster, tmp_path: Path) -> Iterator[Pod]:
    pod = Pod(cluster, tmp_path)
    try:
        wait_for(lambda: pod.process.poll() is not None or pod.status(pod.etcd, pod.old.client()) == 200, "the agent")
        assert pod.process.poll() is None, pod.log.read_text()
        yield pod
    finally:
        pod.process.kill()
        pod.process.wait()
        print(pod.log.read_text())


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_renewal_applies_to_new_connections_only(pod: Pod, version: ssl.TLSVersion) -> None:
    ports, old, new = (pod.https, pod.etcd), pod.old.client(version), pod.new.client(version)
    with pod.connect(pod.https, old) as https, pod.connect(pod.etcd, old) as etcd:
        for port, connection in zip(ports, (https, etcd), strict=True):
            assert [pod.read(connection, host) for host in (pod.old.host, pod.new.host)] == [200, 403]
            assert pod.status(port, new) is None
            with pod.connect(port, old, connection.session) as resumed:
                assert (pod.read(resumed), resumed.session_reused) == (200, True)
        pod.renew()
        for port, connection in zip(ports, (https, etcd), strict=True):
            assert pod.read(connection) == 200
            assert pod.status(port, old) is None
            assert pod.status(port, old, session=connection.session) is None
            assert [pod.status(port, new, host) for host in (pod.old.host, pod.new.host)] == [403, 200]
    listening = {
        tuple(row.laddr) for row in psutil.Process(pod.process.pid).net_connections() if row.status == "LISTEN"
    }
    assert listening == {(HOST, port) for port in (pod.dns, pod.http, *ports)}


def test_grpc_watch_outlives_a_renewal(pod: Pod) -> None:
    def call(channel: grpc.Channel, name: str, request: Any, response: str) -> Any:
        method = channel.unary_stream(f"/etcdserverpb.{name}", None, wire.message_class(response).FromString)
        return method(request.SerializeToString(), timeout=TIMEOUT_S)

    with pod.channel(pod.old) as before, pod.channel(pod.new) as after:
        request = wire.WatchRequest(create_request=wire.WatchCreateRequest(key=b"a"))
        watch = call(before, "Watch/Watch", request, "WatchResponse")
        assert next(watch).created
        pod.renew()
        list(call(after, "KV/Put", wire.PutRequest(key=b"a", value=b"1"), "PutResponse"))
        assert next(watch).events[0].kv.value == b"1"
