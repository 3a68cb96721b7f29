"""etcd's API with feeds and replicas, over a real state in memory whose pushes the test controls."""

from collections.abc import Callable
from typing import Any, cast

from msgspec.structs import replace

from coordd.errors import CoorddError
from coordd.messages.client import Body, Read, ReplyBody, View
from coordd.messages.keyspace import KeyDelta, ListKvEvents
from coordd.messages.query import Query
from coordd.messages.stream import Delta
from coordd_agent.cluster.subscriptions import Subscriptions
from coordd_agent.etcd.caller import Backend
from coordd_agent.keys.replicas import Replicas
from coordd_agent.requests.dispatch import Requests
from tests.unit.agent.etcd.served import Etcd


class Streamed(Etcd):
    """`direct` is a second agent of the same cluster, which has no replicas."""

    def __init__(self) -> None:
        super().__init__()
        self.direct = Etcd.__new__(Etcd)
        vars(self.direct).update(vars(self))
        self.subscriptions: dict[Callable[[Any], None], tuple[ListKvEvents, str]] = {}
        self.is_pushing = True
        """If False, deltas are lost on their way."""
        self.has_used_groups = False
        self.is_old = False
        """Whether the server ignores `after_index`."""
        self.replicas = Replicas(self)
        authorizers, subscriptions = self.cluster.authorizers, Subscriptions(self.state, self._start)
        self.requests = Requests(self.state, subscriptions, authorizers, None, self._start, self.replicas)
        self.cluster = Backend(self.requests, authorizers, replicas=self.replicas)
        run = self.state.run

        def run_and_push(*arguments: Any) -> Any:
            result = run(*arguments)
            self.push()
            return result

        read = self.state._read

        async def authorize_and_read(body: Read, token: str) -> ReplyBody:
            self.state.require(token, body.query)  # as a server does before a read blocks
            return await read(body, token)

        cast(Any, self.state).run, cast(Any, self.state)._read = run_and_push, authorize_and_read

    def post(self, body: Body, then: Callable[[ReplyBody | CoorddError], None], *, token: str, timeout: float) -> None:
        if self.is_old and isinstance(body, Read) and isinstance(body.query, ListKvEvents):
            body = replace(body, query=replace(body.query, after_index=None))
        self.state.post(body, then, token=token, timeout=timeout)

    def listen(
        self, query: Query, then: Callable[[Delta | View | CoorddError], None], *, token: str
    ) -> Callable[[], None]:
        assert isinstance(query, ListKvEvents)
        self.subscriptions[then] = replace(query, after_index=self.state.world.index), token

        def unsubscribe() -> None:
            self.subscriptions.pop(then, None)

        return unsubscribe

    def push(self) -> None:
        for then, (query, token) in list(self.subscriptions.items()):
            try:
                delta = cast(Any, self.state.answer(Read(query), token)).value
            except CoorddError as error:
                then(error)
                continue
            assert isinstance(delta, KeyDelta)
            self.subscriptions[then] = replace(query, after_index=delta.index), token
            if self.is_pushing:
                then(Delta(1, 1, delta.index, 0, delta))

    def history_reads(self) -> int:
        """Return how often the agent has read events from the history."""
        queries = [body.query for body in self.state.bodies if isinstance(body, Read)]
        return sum(isinstance(query, ListKvEvents) and query.revision <= self.state.world.index for query in queries)
