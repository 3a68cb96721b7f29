"""A subscriber of deltas, and the writes that it follows."""

from itertools import count

from coordd.access.authorizer import ALLOW_ALL
from coordd.client.protocol.subscriptions import Subscription, Subscriptions
from coordd.messages import command as c
from coordd.messages.client import Credit, View, Written
from coordd.messages.query import Health, Query, ServiceHealth
from coordd.messages.stream import Delta
from tests.support.server.builders import expect, write
from tests.support.server.harness import RequestHarness
from tests.unit.server.acl_setup import hashed

ROOT = "root-secret"
WEB = ServiceHealth("web")
ALL_NODES = '{"service": {"web": "read"}, "node_prefix": {"": "read"}}'
ONE_NODE = '{"service": {"web": "read"}, "node": {"n1": "read"}}'
_connections = count()


class Subscriber:
    """The client's side of one subscription, on a connection of its own."""

    def __init__(self, server: RequestHarness, query: Query = WEB, token: str = "") -> None:
        self.server, self.token, self.connection = server, token, b"%d" % next(_connections)
        self.all = Subscriptions(count(1).__next__)
        self.subscription = Subscription(query, token)
        self.all.add(self.subscription)
        self.views: list[View] = []
        self.subscribe()

    def subscribe(self) -> None:
        self.all.place(self.subscription, "s1")
        self.request = self.server.send(self.subscription.subscribe(), token=self.token, connection=self.connection)
        self.seen = 0

    def read(self) -> list[Delta]:
        """Process deltas and return credit until no more arrive. Return these deltas."""
        deltas: list[Delta] = []
        while arrived := self.receive():
            deltas += arrived
            self.server.run()
        return deltas

    def receive(self) -> list[Delta]:
        """Process and return the deltas that have arrived, without running the server."""
        deltas = [expect(Delta, body) for body in self.server.replies.to(self.request)[self.seen :]]
        self.seen += len(deltas)
        for delta in deltas:
            assert self.all.follows(self.subscription, delta)
            if (view := self.all.to_deliver(self.subscription, delta, self.server.now)) is not None:
                self.views.append(view)
            if credit := self.all.credit_due(self.subscription):
                self.server.enqueue(Credit(self.subscription.number, credit), connection=self.connection)
        return deltas

    @property
    def nodes(self) -> list[str]:
        return [entry.node.node for entry in expect(Health, self.views[-1].value).entries]

    def is_current(self) -> bool:
        return self.views[-1].value == self.server.node.machine.query(self.subscription.query, ALLOW_ALL).value


def run(server: RequestHarness, command: c.Command) -> int:
    token = ROOT if server.node.machine.acl_enabled else ""
    return expect(c.Done, expect(Written, server.request(write(command), token=token)).result).index


def register(server: RequestHarness, node: int, status: c.CheckStatus = "passing") -> int:
    check = c.CheckDefinition("up", "up", status, "web")
    return run(
        server, c.Register(f"n{node}", "10.0.0.1", services=(c.ServiceDefinition("web", "web"),), checks=(check,))
    )


def grant(server: RequestHarness, token: str, rules: str) -> None:
    if not server.node.machine.acl_enabled:
        run(server, c.AclBootstrap("root", hashed(ROOT)))
    run(server, c.AclPutPolicy(token, rules))
    if server.node.machine.authorizer(token) is None:
        run(server, c.AclPutToken(f"id-{token}", hashed(token), (token,)))
