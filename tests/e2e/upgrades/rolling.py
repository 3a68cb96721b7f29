"""Upgrade three servers one by one under load: `python -m tests.e2e.upgrades.rolling`.

An old and a new agent run throughout, so both meet old and new leaders and followers. Several writers
use each agent's Consul API, etcd API and local socket at once, so that requests travel in batches
where both sides support that. Each writer has its own key, and checks after every acknowledged put
that the other agent shows its value, and a version that counts each put exactly once. Each agent
also holds a lock, a Consul session and an etcd lease. The cluster denies by default, and agents and writers have
restricted tokens. At each stage, a write without a token is refused, and so is another key through every API.

The upgrade is held, rolled back on all servers, repeated and finalized. So the new agent also finds
an old server at the address of a new one. After the upgrade, a key with a TTL expires through each agent.
At the end each agent restarts with the other's version, and keeps its service.
"""

import argparse
import base64
import json
import tempfile
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import pytest

from coordd.client import Client
from coordd.errors import DeniedError, RequestError
from coordd.messages.command import ServiceDefinition
from coordd.messages.levels import SUPPORTED
from coordd.messages.local import RegisterService
from tests.e2e.expiring_keys import put_expiring, wait_for_expiry
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.ports import own_ports
from tests.support.released import LAST_RELEASE, unpack
from tests.support.waiting import TIMEOUT_S, wait_for

WRITERS_PER_API = 3
PUTS_PER_STAGE = 10
_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


AGENT_RULES = 'node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }'
WRITER_RULES = """key_prefix "app/" { policy = "write" } lock_prefix "app/" { policy = "write" }
    session_prefix "" { policy = "write" } service "web" { policy = "write" } node_prefix "" { policy = "read" }"""


class ClosedCluster(ServerCluster):
    """A cluster whose methods use the management token, once `enable_access_control` has created it."""

    token = ""

    def enable_access_control(self) -> None:
        self.token = json.loads(run_coordctl(self, "acl", "bootstrap", "-o", "json"))["secret"]
        for name, rules in (("agent", AGENT_RULES), ("writer", WRITER_RULES)):
            run_coordctl(self, "acl", "policy", "write", name, rules)
            run_coordctl(self, "acl", "token", "create", "--policy", name, "--out", self.directory / f"{name}.token")

    @property
    def environment(self) -> dict[str, str]:
        return super().environment | {"COORD_TOKEN": self.token}

    def client(self, only: ServerProcess | None = None, timeout: float = TIMEOUT_S, token: str = "") -> Client:
        return super().client(only, timeout, token or self.token)

    def info(self, server: ServerProcess, token: str = "", timeout: float = 2.0) -> dict[str, Any] | None:
        return super().info(server, token or self.token, timeout)


def _http(token: str, method: str, url: str, body: bytes = b"") -> Any:
    headers = {"Authorization" if "/v3/" in url else "X-Consul-Token": token} if token else {}
    with _opener.open(urllib.request.Request(url, body, headers, method=method), timeout=TIMEOUT_S) as response:
        return json.load(response)


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class VersionedAgent:
    """An agent of one version, with a way to put a key through each of its APIs."""

    def __init__(self, stack: ExitStack, cluster: ServerCluster, name: str, source: str = "") -> None:
        self.name, self._etcd = name, f"127.0.0.1:{own_ports(1)[0]}"
        self._process = process = AgentProcess(cluster, name)
        process.configure(f'token_file = "{cluster.directory}/agent.token"\n[etcd]\naddress = "{self._etcd}"')
        self._start(source)
        stack.callback(process.kill)
        token = (cluster.directory / "writer.token").read_text().strip()
        self._http = partial(_http, token)
        self._client = stack.enter_context(Client(agent=str(process.socket), timeout=TIMEOUT_S, token=token))
        self._client.request(RegisterService(ServiceDefinition("web", "web", port=8080), ()))
        self.apis: dict[str, Callable[[str, str], object]] = {
            "consul": lambda key, value: self._http("PUT", f"{process.http}/v1/kv/{key}", value.encode()),
            "etcd": lambda key, value: self._call("put", key=_base64(key), value=_base64(value)),
            "native": self._client.kv_put,
        }

    def _start(self, source: str) -> None:
        self._process.wrapper = ["env", f"PYTHONPATH={source}"] if source else ["env"]
        self._process.start()

    def restart(self, source: str) -> None:
        """Restart with another version on the same data, and check that the service returns."""
        assert self._process.stop() == 0
        self._start(source)
        assert "web" in self._process.services()
        wait_for(lambda: self.name in {each.node.node for each in self._client.instances("web")}, f"web on {self.name}")

    def assert_closed(self) -> None:
        anonymous = partial(_http, "", "PUT", f"{self._process.http}/v1/kv/app/anonymous")
        for put in (anonymous, *(partial(put, "other", "x") for put in self.apis.values())):
            with pytest.raises((DeniedError, HTTPError)) as refusal:
                put()
            assert isinstance(refusal.value, DeniedError) or refusal.value.code == 403, refusal.value

    def assert_key_expires(self) -> None:
        key = f"app/{self.name}/ttl"
        wait_for_expiry(self._client, {key: put_expiring(self._client, key, 1_000)})

    def get(self, key: str) -> tuple[str, int]:
        """Return a key's value and version, by a linearizable read."""
        (pair,) = self._call("range", key=_base64(key))["kvs"]
        return base64.b64decode(pair["value"]).decode(), int(pair["version"])

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Hold a lock, a session's key and a lease's key, and check at the end that none was lost."""
        api, key = f"{self._process.http}/v1", f"app/{self.name}/held"
        session = self._http("PUT", f"{api}/session/create", b'{"TTL": "1h"}')["ID"]
        assert self._http("PUT", f"{api}/kv/{key}/session?acquire={session}", b"")
        lease = self._http("POST", f"http://{self._etcd}/v3/lease/grant", b'{"TTL": 3600}')["ID"]
        self._call("put", key=_base64(f"{key}/lease"), value=_base64("held"), lease=lease)
        with self._client.lock(f"{key}/lock") as lock:
            yield
            lock.check()
            assert self._client.kv_put(f"{key}/fenced", "", fence=lock.fence).ok
        assert self._http("GET", f"{api}/kv/{key}/session", b"")[0]["Session"] == session
        assert self.get(f"{key}/lease") == ("held", 1)

    def _call(self, method: str, **request: str) -> Any:
        return self._http("POST", f"http://{self._etcd}/v3/kv/{method}", json.dumps(request).encode())


class Writer:
    def __init__(self, key: str, put: Callable[[str, str], object], reader: VersionedAgent) -> None:
        self.key, self._put, self._reader = key, put, reader
        self.acknowledged = self.failed = self.verified = 0
        self._failed_values: set[str] = set()
        """A failed put may still take effect."""

    def run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            value = str(self.acknowledged + self.failed)
            try:
                self._put(self.key, value)
            except OSError, RequestError:
                self.failed += 1
                self._failed_values.add(value)
                continue
            self.acknowledged += 1
            with suppress(OSError):
                self._verify(value)

    def _verify(self, written: str) -> None:
        value, version = self._reader.get(self.key)
        assert value == written or value in self._failed_values, (
            f"{self.key} is {value} after {written} was acknowledged"
        )
        assert 0 <= version - self.acknowledged <= self.failed, f"{self.key}: version {version} after {written}"
        self.verified += 1


@contextmanager
def _load(agents: tuple[VersionedAgent, VersionedAgent]) -> Iterator[Callable[[str], None]]:
    """Run the writers. Yield a function that waits until each of them has made progress."""
    writers = [
        Writer(f"app/{agent.name}/{api}/{number}", put, other)
        for agent, other in (agents, agents[::-1])
        for api, put in agent.apis.items()
        for number in range(WRITERS_PER_API)
    ]
    stop = threading.Event()

    def has_reached(writer: Writer, run: Future[None], goal: int) -> bool:
        if run.done():
            run.result()
        return writer.verified >= goal

    def progress(stage: str) -> None:
        for writer, run, goal in zip(writers, runs, [each.verified + PUTS_PER_STAGE for each in writers], strict=True):
            wait_for(partial(has_reached, writer, run, goal), f"puts of {writer.key} with {stage}")
        for agent in agents:
            agent.assert_closed()
        verified, failed = sum(each.verified for each in writers), sum(each.failed for each in writers)
        print(f"{stage}: {verified} puts verified so far, {failed} failed", flush=True)

    with ThreadPoolExecutor(len(writers)) as pool:
        runs = [pool.submit(writer.run, stop) for writer in writers]
        try:
            yield progress
        finally:
            stop.set()
    for run in runs:
        run.result()


def _restart_as_leader(cluster: ServerCluster, server: ServerProcess, environment: dict[str, str]) -> None:
    run_coordctl(cluster, "operator", "raft", "can-stop", server.name, "--wait", f"{TIMEOUT_S:.0f}s")
    assert server.stop() == 0
    server.environment = environment
    server.start()
    wait_for(partial(cluster.info, server), f"{server.name} to start")
    cluster.make_leader(server)


def upgrade_under_load(directory: Path, old_source: str) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(ClosedCluster(directory, fails_nodes=True))
        for server in cluster.servers:
            server.environment["PYTHONPATH"] = old_source
        cluster.bootstrap()
        cluster.enable_access_control()
        agents = VersionedAgent(stack, cluster, "old", old_source), VersionedAgent(stack, cluster, "new")
        old_level = cluster.metrics(cluster.leader())["feature_level"]

        def levels() -> set[int]:
            return {cluster.metrics(server)["feature_level"] for server in cluster.servers}

        with agents[0].holding(), agents[1].holding(), _load(agents) as progress:
            progress(f"old servers at level {old_level}")
            for stage, environment in (("upgraded", {}), ("rolled back", {"PYTHONPATH": old_source}), ("upgraded", {})):
                for server in cluster.servers:
                    cluster.make_leader(server)
                    progress(f"leader {server.name}, before it is {stage}")
                    _restart_as_leader(cluster, server, environment)
                    progress(f"leader {server.name}, {stage}")
                assert levels() == {old_level}
            run_coordctl(cluster, "operator", "upgrade", "finalize")
            wait_for(lambda: levels() == {SUPPORTED}, "the new feature level")
            progress(f"feature level {SUPPORTED}")
            for agent in agents:
                agent.assert_key_expires()
        agents[0].restart("")
        agents[1].restart(old_source)
        cluster.assert_equal_states()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.upgrades.rolling", description=__doc__)
    parser.add_argument("--old", default=LAST_RELEASE, metavar="REVISION", help="the version to upgrade from")
    revision = parser.parse_args().old
    with tempfile.TemporaryDirectory() as source, tempfile.TemporaryDirectory() as directory:
        upgrade_under_load(Path(directory), unpack(Path(source), revision))


if __name__ == "__main__":
    main()
