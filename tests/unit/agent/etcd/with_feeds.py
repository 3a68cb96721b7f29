"""etcd's API with feeds and replicas, whose pushed deltas a test can drop."""

from coordd.errors import DeniedError
from coordd.messages.client import Read, ReplyBody, Request, Subscribe
from coordd.messages.keyspace import ListKvEvents
from coordd.messages.stream import Delta
from coordd_agent.views.replicas import Replicas
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.support.cluster import UnitCluster


class EtcdWithFeeds(EtcdApi):
    def __init__(self, cluster: UnitCluster) -> None:
        self.replicas = Replicas(cluster.agent_client)
        self.is_pushing = True
        """If False, deltas are lost on their way."""
        super().__init__(cluster, self.replicas)
        self.proxy.on_reply = self._drop_deltas

    def _drop_deltas(self, request: Request, reply: ReplyBody) -> ReplyBody | None:
        return None if isinstance(reply, Delta) and not self.is_pushing else reply

    @property
    def subscriptions(self) -> list[ListKvEvents]:
        """The queries of the feeds."""
        return [query for query, _ in self.proxy.subscriptions if isinstance(query, ListKvEvents)]

    def history_reads(self) -> int:
        """Return how often the agent has read events from the history."""
        return sum(
            isinstance(query, ListKvEvents) and query.revision <= self.state.index for query in self.proxy.queries
        )


def refuse_feeds(request: Request) -> DeniedError | None:
    if isinstance(body := request.body, Read | Subscribe) and isinstance(body.query, ListKvEvents):
        return None if body.query.after_index is None else DeniedError("Permission denied")
    return None
