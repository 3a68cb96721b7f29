"""The asyncio client of agents and gateways, which relay the requests of other clients. It is internal."""

import asyncio
from collections.abc import Callable, Collection, Mapping
from types import MappingProxyType
from typing import Any

from coordd.client import request_types, settings
from coordd.client.aio import AsyncClient
from coordd.client.protocol.admission import Candidates
from coordd.client.protocol.uploads import MEDIUM_BYTES
from coordd.errors import CoorddError
from coordd.messages.client import Body, ReplyBody, ServerInfo, View, Write
from coordd.messages.query import Query
from coordd.messages.stream import Delta


class ClusterConnection(AsyncClient):
    """An `AsyncClient` that also relays requests, and exposes the cluster's identity and members.

    - `on_servers`: called with the known servers whenever they change.
    - `on_members`: called with `cluster_members` whenever they or their leader change.
    - `other_keys`: fallback public keys by numeric address, tried if a server rejects the key in
      `servers`.

    The other arguments are the same as for `AsyncClient`.
    """

    def __init__(
        self,
        servers: settings.Addresses = (),
        *,
        on_servers: Callable[[Mapping[str, str]], None] | None = None,
        on_members: Callable[[tuple[ServerInfo, ...]], None] | None = None,
        other_keys: Mapping[str, str] = MappingProxyType({}),
        **options: Any,
    ) -> None:
        super().__init__(servers, **options)
        self._core.is_relay = True
        self._core.root.servers.set_other_keys(other_keys)
        self._on_servers = on_servers
        self._on_members = on_members
        self.on_candidates: Callable[[], None] = lambda: None
        """Called when `candidate_clusters` has changed."""
        self._candidates = self._core.root.admission.candidates
        self._members: tuple[ServerInfo, ...] = ()
        self._known: Mapping[str, str] = {}

    @property
    def is_registered(self) -> bool:
        """Return whether the servers know this client, so that a deduplicated write needs no registration first."""
        return bool(self._core.root.registration)

    @property
    def cluster_members(self) -> tuple[ServerInfo, ...]:
        """Return the cluster's servers, as they were last announced. The list is empty at first, and behind an agent."""
        return self._core.root.servers.members

    @property
    def cluster_members_index(self) -> tuple[int, int]:
        """Return a value that orders the `cluster_members` of one cluster: a newer list has a higher one."""
        return self._core.root.servers.list_index

    @property
    def leader_term(self) -> int:
        """Return the Raft term of the last leader that the servers have announced, or 0."""
        return self._core.root.servers.term

    @property
    def unreachable_leaders(self) -> list[str]:
        """Return the addresses of the leaders, of the cluster or its Raft groups, that this client reaches only
        through followers."""
        return self._core.detoured_leaders

    @property
    def forwarded_requests(self) -> int:
        """Count the requests that a follower has answered on behalf of its leader."""
        return self._core.forwarded_requests

    @property
    def has_used_groups(self) -> bool:
        """Return whether any request has gone to a Raft group. If not, all revisions are the root cluster's."""
        return self._core.has_used_groups

    @property
    def watchdog_restarts(self) -> int:
        """Count the subscriptions that were restarted because they lagged while a server was current."""
        return self._core.watchdog_restarts

    @property
    def cluster_id(self) -> str:
        """Return the cluster id, or "" until a server has reported it. Set it to the id saved from an
        earlier run to keep a single server of another cluster from being trusted."""
        return self._core.root.servers.cluster_id

    @cluster_id.setter
    def cluster_id(self, cluster_id: str) -> None:
        self._core.root.servers.cluster_id = cluster_id

    @property
    def foreign_cluster_id(self) -> str:
        """Return the id of another cluster that answers in place of `cluster_id`, or "". The client uses a
        recovered cluster at once, but switches to it only when most of its seeds lead there."""
        return self._core.root.admission.foreign_cluster

    def accept_clusters(self, cluster_ids: Collection[str] | None) -> None:
        """Send requests only to servers that have reported `cluster_id` or, while none of those
        responds, one of these ids. None, the default, accepts any cluster that replaces the client's own."""
        self._core.accept_clusters(None if cluster_ids is None else frozenset(cluster_ids), settings.clock())
        self._run_soon()

    @property
    def candidate_clusters(self) -> Candidates:
        """Return the clusters that respond in place of the client's own, and that `accept_clusters` excludes.
        Each id has the servers that have reported it, as address → public key."""
        return self._core.root.admission.candidates

    def also_ask(self, servers: Mapping[str, str]) -> None:
        """Add servers of the cluster, as numeric address → public key. They are used until a server
        has sent the list of all servers."""
        self._core.root.servers.remember(servers)
        self._run_soon()

    def send(self, body: Body, *, token: str, timeout: float) -> asyncio.Future[ReplyBody]:
        """Start a request and return a future for its reply, without the cost of a task. A write
        gets a sequence number if it has none, so that it can be retried. Raises: BusyError,
        TransportError."""
        future: asyncio.Future[ReplyBody] = self._begin().create_future()
        self._submit(body, future, token, timeout)
        return future

    def post(self, body: Body, then: Callable[[ReplyBody | CoorddError], None], *, token: str, timeout: float) -> None:
        """Like `send`, but call `then` with the reply or error, which saves a loop iteration.
        Raises: BusyError or TransportError, in which case `then` is never called."""
        self._begin()
        self._submit(body, then, token, timeout)

    def _submit(self, body: Body, context: object, token: str, timeout: float) -> None:
        now, numbered = settings.clock(), type(body) is Write and not body.client
        call = self._core.root.new_call(
            body, now, timeout=timeout, numbered=numbered, or_once=True, token=token, context=context
        )
        if numbered and call.size >= MEDIUM_BYTES:  # a chunk of a restore is hedged late
            call.patience += request_types.relay(body, token, timeout).wait
        self._core.start(call, now)
        self._run_soon()

    def listen(
        self, query: Query, then: Callable[[Delta | View | CoorddError], None], *, token: str
    ) -> Callable[[], None]:
        """Subscribe to a query's deltas at the leader, and return a function that unsubscribes.

        `then` gets each delta, before the replies that arrive with it, or the error that ends the
        subscription. A server without deltas sends views. Raises: BusyError, TransportError.
        """
        self._begin()
        subscription = self._core.subscribe(query, settings.clock(), token=token, context=then, raw=True)
        self._run_soon()

        def unsubscribe() -> None:
            subscription.context = None
            self._core.unsubscribe(subscription, settings.clock())
            self._run_soon()

        return unsubscribe

    def _report_servers(self) -> None:
        servers = self._core.root.servers
        if self._on_servers is not None and servers.known != self._known:
            self._known = dict(servers.known)
            self._on_servers(self._known)
        if self._on_members is not None and servers.members is not self._members:
            earlier, self._members = self._members, servers.members
            if self._members != earlier:
                self._on_members(self._members)
        if (candidates := self._core.root.admission.candidates) is not self._candidates:
            self._candidates = candidates
            self.on_candidates()
