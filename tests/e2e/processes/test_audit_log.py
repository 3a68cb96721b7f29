"""The audit logs of three servers and an agent name each key and each write of a restricted token."""

import base64
import hashlib
import http.client
import json
import signal
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
import zmq

from coordd.client import request_types
from coordd.messages.client import PROTOCOL_VERSION
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, KvPut
from coordd.messages.local import LocalRequest, encode_local_request
from coordd_agent.etcd.connection import wire
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

PREFIX = "shop/" + "long/" * 20
VALUE = b"s3cret"
IN_FLIGHT_S = 0.5
"""Time for a request to reach the agent's handler, which nothing reports."""


def encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


class Site:
    def __init__(self, cluster: ServerCluster, agent: AgentProcess, etcd_port: int, channel: Any) -> None:
        self.cluster, self.agent, self.etcd_port, self.channel = cluster, agent, etcd_port, channel
        self.token_file = cluster.directory / "token"
        self.token_file.write_text("user")

    def grpc(self, method: str, request: Any) -> Any:
        call = self.channel.unary_unary(f"/etcdserverpb.KV/{method}")
        return call.future(request.SerializeToString(), metadata=(("token", "user"),))

    def http(self, method: str, path: str, body: Any = b"") -> http.client.HTTPConnection:
        """Send a request without waiting for its response."""
        port = self.etcd_port if path.startswith("/v3") else self.agent.http_port
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        connection.request(method, path, data, {"X-Consul-Token": "user", "Authorization": "user"})
        return connection

    def status(self, method: str, path: str, body: Any = b"") -> int:
        with closing(self.http(method, path, body)) as connection:
            return connection.getresponse().status

    def grep(self, logs: str, key: str) -> Any:
        """Wait for a line with this key in the logs of the "agent" or of any "server", and return it."""

        def matches() -> list[str]:
            text = "".join(path.read_text() for path in self.cluster.directory.glob(f"{logs}*.audit"))
            assert VALUE.decode() not in text
            assert encoded(VALUE) not in text
            return [line for line in text.splitlines() if f'"{key}"' in line]

        return json.loads(wait_for(matches, f"{key} in the {logs} log")[-1])

    @contextmanager
    def abandoned_writes(self) -> Iterator[list[str]]:
        """Start a write through each network API, yield their keys, and then disconnect."""
        keys = [PREFIX + name for name in ("put", "delete", "gateway", "http", "native")]
        native = LocalRequest(PROTOCOL_VERSION, 1, "", 9000, request_types.write_body(KvPut(keys[4], VALUE)))
        closers = (
            self.grpc("Put", wire.PutRequest(key=keys[0].encode(), value=VALUE)).cancel,
            self.grpc("DeleteRange", wire.DeleteRangeRequest(key=keys[1].encode())).cancel,
            self.http("POST", "/v3/kv/put", {"key": encoded(keys[2].encode())}).close,
            self.http("PUT", f"/v1/kv/{keys[3]}", VALUE).close,
            self.http("POST", "/v1/coordd/request", encode_local_request(native)).close,
        )
        time.sleep(IN_FLIGHT_S)
        yield keys
        for close in closers:
            close()
        time.sleep(IN_FLIGHT_S)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ServerCluster(tmp_path / "cluster") as cluster:
        for server in cluster.servers:
            audit = {"file": str(cluster.directory / f"server-{server.name}.audit")}
            server.configure(cluster.name, cluster.settings | {"servers": cluster.entries, "audit": audit})
        cluster.bootstrap()
        (port,) = own_ports(1)
        with AgentProcess(cluster, "a") as agent, grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            agent.configure(f'[etcd]\naddress = "127.0.0.1:{port}"\n[audit]\nfile = "{cluster.directory}/agent.audit"')
            agent.start()
            with cluster.client(token="root") as client:
                client.write(AclBootstrap("root", hashlib.sha256(b"root").digest()))
                client.write(AclPutPolicy("shop", '{"key_prefix": {"shop/": "write"}}'))
                client.write(AclPutToken("ann", hashlib.sha256(b"user").digest(), ("shop",)))
            site = Site(cluster, agent, port, channel)
            wait_for(lambda: site.status("GET", "/v1/acl/tokens") == 403, "the agent to enforce ACLs")
            site.grpc("Put", wire.PutRequest(key=b"shop/first")).result(TIMEOUT_S)
            yield site


@contextmanager
def paused(servers: list[ServerProcess]) -> Iterator[None]:
    for server in servers:
        server.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for server in servers:
            server.signal(signal.SIGCONT)


@pytest.mark.gate
def test_both_logs_name_each_key(site: Site, tmp_path: Path) -> None:
    (source := tmp_path / "s.json").write_text(json.dumps({f"k{n}": VALUE.decode() for n in range(40)}))
    sync = ("kv", "sync", source, PREFIX + "sync", "--apply")
    run_coordctl(site.cluster, "--token-file", site.token_file, *sync, agent=site.agent)
    steps = [{"KV": {"Verb": "set", "Key": f"{PREFIX}txn{n}", "Value": encoded(VALUE)}} for n in range(40)]
    assert site.status("PUT", "/v1/txn", steps) == 200
    assert site.status("PUT", f"/v1/kv/?key={PREFIX}parameter", VALUE) == 200
    assert site.status("DELETE", f"/v1/kv/{PREFIX}tree/?recurse") == 200
    puts = [{"request_put": {"key": f"{PREFIX}etcd{n}".encode(), "value": VALUE}} for n in range(40)]
    compare = {"key": f"{PREFIX}compared".encode(), "target": 3, "value": VALUE}
    site.grpc("Txn", wire.TxnRequest(compare=[compare], failure=[{"request_txn": {"success": puts}}])).result(TIMEOUT_S)
    assert site.status("PUT", "/v1/txn", [{"KV": {"Verb": "check-not-exists", "Key": "other/txn"}}]) == 409
    assert site.status("GET", "/v1/kv/?key=other/get") == 403
    stream = site.channel.unary_stream("/etcdserverpb.KV/RangeStream")
    with pytest.raises(grpc.RpcError):
        list(stream(wire.RangeRequest(key=b"other/stream").SerializeToString(), metadata=(("token", "user"),)))
    for logs in ("server", "agent"):
        for name in ("sync/k39", "txn39", "parameter", "tree/", "etcd39", "compared"):
            record = site.grep(logs, PREFIX + name)
            assert (record["accessor"], record["outcome"]) == ("ann", "done")
        assert record["succeeded"] is False
        assert record["targets"][-1] == {"op": "Put", "key": PREFIX + "etcd39", "branch": "failure"}
        assert site.grep(logs, PREFIX + "tree/")["targets"] == [{"op": "KvDeleteTree", "prefix": PREFIX + "tree/"}]
        assert {site.grep(logs, f"other/{name}")["outcome"] for name in ("txn", "get", "stream")} == {"denied"}


def test_agent_logs_writes_whose_callers_have_gone(site: Site) -> None:
    with paused(site.cluster.servers), site.abandoned_writes() as keys:
        pass
    assert {site.grep("agent", key)["accessor"] for key in keys} == {"ann"}
    assert [site.grep("agent", key)["outcome"] for key in keys[:2]] == ["unknown", "unknown"]


def test_agent_logs_pending_writes_when_it_stops(site: Site) -> None:
    with paused(site.cluster.servers), site.abandoned_writes() as keys:
        site.agent.stop()
    records = [site.grep("agent", key) for key in keys]
    assert {(record["accessor"], record["outcome"]) for record in records} == {("ann", "unknown")}


def test_leader_logs_pending_writes_when_it_stops(site: Site) -> None:
    leader = site.cluster.leader("root")
    with paused([server for server in site.cluster.servers if server is not leader]):
        with closing(site.http("PUT", "/v1/kv/shop/last", VALUE)):
            wait_for(lambda: site.cluster.metrics(leader, "root")["pending_writes"], "the proposal")
        leader.stop()
        assert site.grep("server", "shop/last")["outcome"] == "unknown"


def test_agent_logs_socket_writes_whose_client_has_gone(site: Site) -> None:
    keys = [f"{PREFIX}socket{n}" for n in range(100)]
    with paused(site.cluster.servers), zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.connect(f"ipc://{site.agent.socket}")
        for number, key in enumerate(keys, 1):
            body = request_types.write_body(KvPut(key, VALUE))
            socket.send(encode_local_request(LocalRequest(PROTOCOL_VERSION, number, "user", 9000, body)))
        time.sleep(IN_FLIGHT_S)
    assert {site.grep("agent", key)["accessor"] for key in keys} == {"ann"}
    site.agent.stop()
    assert (site.cluster.directory / "agent.audit").read_text().count(f'"{PREFIX}socket') == len(keys)


def test_agent_keeps_no_chunks_of_a_restore_for_its_log(site: Site) -> None:
    with closing(site.http("GET", "/v1/snapshot?token=root")) as connection:
        backup = connection.getresponse().read()
    assert site.status("PUT", "/v1/snapshot?token=root", backup) == 200
    assert "targets" not in site.grep("agent", "PUT /v1/snapshot")


def test_agent_log_names_registered_services_and_checks(site: Site) -> None:
    for kind, fields in (("service", {}), ("check", {"TTL": "9s", "Notes": VALUE.decode()})):
        path = f"/v1/agent/{kind}/register"
        assert site.status("PUT", path, {"Name": "web", **fields}) == 403
        assert site.grep("agent", f"PUT {path}")["targets"][0]["id"] == "web"
