"""Records what an agent reads from its servers."""

from coordd.messages.client import Read, ReadResult, ReplyBody, Request
from coordd.messages.pages import refresh_of
from coordd.messages.query import Catalog, Checks, Health, Nodes, Query, ServiceNames
from tests.unit.agent.consul.served import AclApi, ConsulApi


class Traffic:
    def __init__(self, consul: ConsulApi) -> None:
        self.queries: list[Query] = []
        self.rows = 0
        """The instances, checks and nodes in the replies."""
        self.changed_nodes: list[str] = []
        consul.cluster.proxy.on_reply = self._record

    def _record(self, request: Request, reply: ReplyBody) -> ReplyBody:
        if isinstance(request.body, Read) and isinstance(reply, ReadResult):
            self.queries.append(request.body.query)
            self.rows += _rows(reply.value)
            if (refresh := refresh_of(reply.value)) is not None:
                self.changed_nodes += refresh.nodes or ()
        return reply


def _rows(value: object) -> int:
    match value:
        case Health(entries=rows) | Checks(checks=rows) | Nodes(nodes=rows):
            return len(rows)
        case Catalog():
            return sum(len(entry.services) for entry in value.entries)
        case ServiceNames():
            return sum(map(_rows, value.health or ()))
    return 0


async def token_with(api: AclApi, rules: str) -> str:
    policy = await api.create("/v1/acl/policy", Name="p", Rules=rules)
    return str((await api.create("/v1/acl/token", Policies=[{"ID": policy["ID"]}]))["SecretID"])
