"""A real agent that serves etcd's API, with a gRPC client and a JSON client."""

import json
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import grpc

from coordd.testing import Cluster
from coordd_agent.etcd.connection import wire
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for


class EtcdAgent:
    def __init__(
        self,
        cluster: ServerCluster | Cluster,
        name: str = "a",
        extra: str = "",
        *,
        registers: bool = True,
        source: str = "",
    ) -> None:
        """Start the agent. `extra` is appended to the `[etcd]` table of its configuration."""
        self.agent = AgentProcess(cluster, name, source=source)
        (port,) = own_ports(1)
        self.address = f"127.0.0.1:{port}"
        config = self.agent.directory / "agent.toml"
        config.write_text(f'{config.read_text()}[etcd]\naddress = "{self.address}"\n{extra}')
        self.agent.start(registers=registers)
        self.channel = grpc.insecure_channel(self.address)

    def method(self, name: str, response: str, *, stream: bool = False) -> Callable[..., Any]:
        make = self.channel.stream_stream if stream else self.channel.unary_unary
        return make(
            f"/etcdserverpb.{name}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=wire.message_class(response).FromString,
        )

    def put(self, key: str, value: str, **fields: Any) -> Any:
        request = wire.PutRequest(key=key.encode(), value=value.encode(), **fields)
        return self.method("KV/Put", "PutResponse")(request, timeout=TIMEOUT_S)

    def watch(self, key: str, start: int = 0) -> Iterator[Any]:
        """Yield the events of all keys with this prefix."""
        end = key[:-1] + chr(ord(key[-1]) + 1)
        create = wire.WatchCreateRequest(key=key.encode(), range_end=end.encode(), start_revision=start)
        finished = threading.Event()

        def requests() -> Iterator[Any]:
            yield wire.WatchRequest(create_request=create)
            finished.wait(10 * TIMEOUT_S)

        try:
            for response in self.method("Watch/Watch", "WatchResponse", stream=True)(
                requests(), timeout=10 * TIMEOUT_S, wait_for_ready=True
            ):
                assert not response.canceled, response
                yield from response.events
        finally:
            finished.set()

    def ask(self, path: str, document: Any, token: str = "") -> Any:
        """Send a request to the JSON gateway, and raise HTTPError if it fails."""
        headers = {"Authorization": token} if token else {}
        url = f"http://{self.address}/v3/{path}"
        request = urllib.request.Request(url, json.dumps(document).encode(), headers, method="POST")
        with urllib.request.urlopen(request, timeout=4 * TIMEOUT_S) as reply:  # the request may wait for a lock
            return json.load(reply)

    def is_serving(self) -> bool:
        try:
            self.ask("kv/range", {"key": "YQ=="})
        except urllib.error.HTTPError as error:
            error.close()
            return False
        except OSError:  # a timeout
            return False
        return True

    def wait_until_serving(self) -> None:
        wait_for(self.is_serving, "the watch history to be enabled")

    def close(self) -> None:
        self.channel.close()
        self.agent.kill()
