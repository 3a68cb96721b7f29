"""WAN links between simulated clusters.

A server forwards requests through its gateway, which is a process with ZeroMQ sockets and does not run
in the simulator. `Gateway` forwards them with a real client instead, and caches nothing.
"""

from msgspec.structs import replace

from coordd.errors import CoorddError, NoPathError, RequestError
from coordd.messages.client import Read, ReadResult, ReplyBody
from coordd.messages.codec import unwrap_forwarded
from coordd.messages.datacenter import DatacenterInfo, Elsewhere
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import Health, ResolveToken
from coordd.server.gateway import NO_PATH
from coordd.server.rpc.replies import Waiter, error_body
from coordd.services.query_selection import select_instances
from tests.unit.agent.support.cluster import UnitCluster


class Gateway:
    """The gateway of `cluster`. A remote cluster's `proxy` sees the forwarded requests."""

    def __init__(self, cluster: UnitCluster) -> None:
        self.remotes: dict[str, UnitCluster] = {}
        self.partitioned: set[str] = set()
        """The names of the remote clusters that can't be reached."""
        self._cluster = cluster
        self._groups: set[str] = set()
        process = cluster.server.parts.clients.gateway
        process.ask, process.datacenters = self._forward, self._datacenters
        process.has_remotes = lambda: bool(self.remotes)

    def add_group(self, name: str, group: UnitCluster) -> None:
        """Add a Raft group. Its state has no tokens: it uses those of the root cluster."""
        self.remotes[name] = group
        self._groups.add(name)
        group.server.parts.clients.api._authority.find = self._cluster.server.parts.clients.api._authority.find

    def _datacenters(self, *, groups: bool = False) -> tuple[DatacenterInfo, ...]:
        return tuple(
            DatacenterInfo(
                name, "", up=name not in self.partitioned, fault="192.0.2.1 is silent" * (name in self.partitioned)
            )
            for name in self.remotes
        )

    def _forward(
        self,
        token: str,
        request: Elsewhere,
        waiter: Waiter,
        now: float,
        choice: PreparedQuery | None = None,
        rules: object = None,
    ) -> None:
        if request.datacenter not in self.remotes.keys() - self.partitioned:
            raise NoPathError(NO_PATH)
        remote, body = self.remotes[request.datacenter], unwrap_forwarded(request)
        assert body is not None
        client = remote.agent_client
        if request.datacenter in self._groups and isinstance(body, Read) and isinstance(body.query, ResolveToken):
            client = self._cluster.client()

        def answer(reply: ReplyBody | CoorddError) -> None:
            if choice is not None and isinstance(reply, ReadResult) and isinstance(reply.value, Health):
                reply = replace(reply, value=Health(select_instances(choice, reply.value)))
            if isinstance(reply, RequestError):
                self._cluster.server.parts.clients.api._replies.send_to(waiter, error_body(reply))
            elif not isinstance(reply, CoorddError):
                self._cluster.server.parts.clients.api._replies.send_to(waiter, reply)

        def post() -> None:
            client.post(body, answer, token=client.token if request.service else token, timeout=waiter.deadline - now)

        self._cluster.loop.call_soon(post)
