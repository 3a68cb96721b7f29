"""Watches and agents that come and go, for `endurance.py`.

Names are never reused, so whatever a process keeps for a departed client shows as growth. Keys and nodes are deleted
again, so only the state's bounded history of them grows.
"""

import contextlib
import http.client
import itertools
import json
import shutil
import sys
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Self

from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.etcd_client import EtcdClient, prefix
from tests.support.ports import own_ports

_WATCHES = 20
"""Watches or blocking queries in each round."""
_PAUSE_S = 0.1
_TIMEOUT_S = 60.0


class Churn(contextlib.ExitStack):
    """Runs rounds of each kind in threads until the block exits. One agent stays, and serves the watches."""

    def __init__(self, cluster: ServerCluster, token: str) -> None:
        super().__init__()
        self.counts = Counter[str]()
        """What has come and gone so far, by kind."""
        self.agent = AgentProcess(cluster, "resident", python=sys.executable)  # its memory is measured
        self._visitor = AgentProcess(cluster, "visitor")
        """The directory and ports of each agent that comes and goes."""
        self._token, self._token_file = token, cluster.directory / "agent-token"
        self._etcd_address = f"127.0.0.1:{own_ports(1)[0]}"
        self._stopping = threading.Event()
        self._threads: list[Future[None]] = []

    def __enter__(self) -> Self:
        self._token_file.touch(0o600)
        self._token_file.write_text(self._token)
        with contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            self.enter_context(self._visitor)
            self.enter_context(self.agent)
            self._start(self.agent, f'etcd.address = "{self._etcd_address}"')
            on_error.pop_all()
        rounds = (self._etcd_watches, self._blocking_queries, self._agent_visit)
        pool = self.enter_context(ThreadPoolExecutor(len(rounds)))
        self.callback(self._stopping.set)
        self._threads = [pool.submit(self._repeat, run_round) for run_round in rounds]
        return self

    def check(self) -> None:
        """Raise the error of a round that has failed."""
        for thread in self._threads:
            if thread.done():
                thread.result()

    def _repeat(self, run_round: Callable[[int], None]) -> None:
        for number in itertools.count():
            if self._stopping.wait(_PAUSE_S):
                return
            run_round(number)

    def _start(self, agent: AgentProcess, settings: str = "") -> None:
        agent.configure(f'token_file = "{self._token_file}"\n{settings}')
        agent.start()

    def _etcd_watches(self, number: int) -> None:
        """Give each watch an event. Then cancel half of them, and disconnect with the others open."""
        directory = b"churn/etcd/%d/" % number
        keys = [b"%s%d/" % (directory, watch) for watch in range(_WATCHES)]
        with contextlib.closing(EtcdClient(self._etcd_address, self._token)) as client:
            stream, ids = client.stream("Watch"), []
            for key in keys:
                stream.send(create_request=prefix(key))
                ids.append(stream.receive().watch_id)
            list(client.call_each("Put", ({"key": key} for key in keys)))
            events = 0
            while events < len(keys):
                events += len(stream.receive().events)
            assert client.count(directory) == len(keys)
            for watch_id in ids[::2]:
                stream.send(cancel_request={"watch_id": watch_id})
            client.call("DeleteRange", **prefix(directory))
        self.counts["etcd watches"] += len(keys)

    def _blocking_queries(self, number: int) -> None:
        """Wake the queries of keys with a write, and abandon those of services."""
        directory = f"/v1/kv/churn/consul/{number}/"
        with contextlib.ExitStack() as stack:
            woken = []
            for watch in range(_WATCHES // 2):
                woken.append(self._block(stack, self.agent, f"{directory}{watch}"))
                self._block(stack, self.agent, f"/v1/health/service/absent-{number}-{watch}")
            for watch, connection in enumerate(woken):
                self._call(self.agent, "PUT", f"{directory}{watch}", "value")
                connection.getresponse().read()
        self._call(self.agent, "DELETE", f"{directory}?recurse")
        self.counts["blocking queries"] += _WATCHES

    def _agent_visit(self, number: int) -> None:
        """Let a new agent register a service and watch it. Every second agent is killed, the others stop."""
        agent = self._visitor
        agent.node = name = f"visitor-{number}"
        self._start(agent)
        service = {"Name": name, "Check": {"TTL": "10m", "Status": "passing"}}
        self._call(agent, "PUT", "/v1/agent/service/register", json.dumps(service))
        with contextlib.ExitStack() as stack:
            for watcher in (agent, self.agent):
                self._block(stack, watcher, f"/v1/health/service/{name}")
            self._stopping.wait(1.0)
            (agent.kill if number % 2 else agent.stop)()
        self._call(self.agent, "PUT", "/v1/catalog/deregister", json.dumps({"Node": name}))
        shutil.rmtree(agent.data)
        self.counts["agents"] += 1

    def _send(self, agent: AgentProcess, method: str, path: str, body: str = "") -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(agent.host, agent.http_port, timeout=_TIMEOUT_S)
        connection.request(method, path, body or None, {"X-Consul-Token": self._token})
        return connection

    def _call(self, agent: AgentProcess, method: str, path: str, body: str = "") -> str:
        """Send a request, and return the index of its response."""
        with contextlib.closing(self._send(agent, method, path, body)) as connection:
            response = connection.getresponse()
            content = response.read()
        if response.status != 200 and (method, response.status) != ("GET", 404):
            raise RuntimeError(f"{method} {path} failed with status {response.status}: {content!r}")
        return response.getheader("X-Consul-Index", "")

    def _block(self, stack: contextlib.ExitStack, agent: AgentProcess, path: str) -> http.client.HTTPConnection:
        """Start a blocking query, whose connection closes with `stack`."""
        index = self._call(agent, "GET", path)
        return stack.enter_context(contextlib.closing(self._send(agent, "GET", f"{path}?index={index}")))
