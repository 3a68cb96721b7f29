"""A client that subscribes to a prefix and checks the views that it receives (invariant 15).

Each view names its predecessor, and after a gap the client subscribes again. A view must show the state at its
index, and the last view must show the final state.
"""

from collections.abc import Callable

from coordd.messages.client import PROTOCOL_VERSION, Body, Credit, Error, Keepalive, Ok, Request, Subscribe, View
from coordd.messages.query import KvList, KvPair, KvPairs
from coordd.types import Index
from tests.correctness.sim.checkers.history import History
from tests.correctness.sim.checkers.oracle import model_value
from tests.correctness.sim.checkers.violation import Violation
from tests.correctness.sim.virtual.environment import Environment
from tests.correctness.sim.virtual.server import ClientReply, ClientRequest

KEEPALIVE_S = 0.7
"""The interval of keepalives. If one gets no response, the client subscribes again."""


class Watcher:
    """Has one subscription on one server at a time."""

    def __init__(
        self,
        env: Environment,
        name: str,
        servers: Callable[[], list[str]],
        incarnation_of: Callable[[str], int],
        history: History,
    ) -> None:
        """`incarnation_of` reveals that a server has restarted, as a closed connection would."""
        self.env = env
        self.name = name
        self.server = ""
        self.shown: tuple[KvPair, ...] = ()
        """The newest view's keys."""
        self.index: Index = 0
        """The newest view's index, or 0 before the subscription's first view."""
        self._servers = servers
        self._incarnation_of = incarnation_of
        self._incarnation = 0
        self._history = history
        self._rng = env.rng.branch(name)
        self._max_processing_s = self._rng.choice([0.0, 0.05, 0.5])
        self._subscription = 0
        self._requests = 0
        self._subscribed = 0
        """The ID of the current Subscribe request."""
        self._heard = True

    def begin(self) -> None:
        self._subscribe()
        self._keep_alive()

    def finish(self, servers: list[str]) -> None:
        self._servers = lambda: servers
        if self.server not in servers:
            self._subscribe()

    def _send(self, body: Body) -> int:
        self._requests += 1
        request = Request(PROTOCOL_VERSION, self._requests, "", 60_000, body)
        self.env.network.send(self.name, self.server, ClientRequest(self.name, request), reliable=True)
        return self._requests

    def _subscribe(self) -> None:
        self.server = self._rng.choice(self._servers())
        self._incarnation = self._incarnation_of(self.server)
        self._subscription += 1
        self.index = 0
        self.env.counts["subscriptions"] += 1
        self._subscribed = self._send(Subscribe(self._subscription, KvList("k"), self._rng.choice([1, 2, 8])))

    def _keep_alive(self) -> None:
        if not self._heard or self._incarnation != self._incarnation_of(self.server):
            self._subscribe()
        self._heard = False
        self._send(Keepalive())
        self.env.schedule.after(KEEPALIVE_S, self._keep_alive)

    def deliver(self, reply: ClientReply) -> None:
        match reply.body:
            case View() if reply.request == self._subscribed:
                self._on_view(reply.body)
            case Error() if reply.request == self._subscribed:
                self.env.schedule.after(0.05, self._subscribe)
            case Ok():
                self._heard = True

    def _on_view(self, view: View) -> None:
        if view.previous != self.index:
            if view.index > self.index:  # a view was lost; an older view was only reordered
                self.env.counts["views missed"] += 1
                self._subscribe()
            return
        if view.index <= self.index:
            raise Violation(15, "a view that is not newer", index=view.index, previous=self.index)
        assert isinstance(view.value, KvPairs)
        for pair in view.value.pairs:
            if pair.modify_index > view.index:
                raise Violation(15, "a view has a key that is newer than its index", key=pair.key, index=view.index)
            self._history.observe_revision(pair.key, pair.value, pair.modify_index)
        self.env.oracle.observe_revision(("tree", "k"), model_value(view.value), view.index, view.index)
        self.env.counts["views"] += 1
        self.shown, self.index = view.value.pairs, view.index
        self.env.schedule.after(self._rng.random() * self._max_processing_s, self._send_credit, self._subscription)

    def _send_credit(self, subscription: int) -> None:
        if subscription == self._subscription:
            self._send(Credit(subscription))
