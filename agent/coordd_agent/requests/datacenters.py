"""The remote datacenters that this agent's clients have sent requests to.

A `Datacenter` is created on first use. It has the same components as the agent has for the local
datacenter, built on `views/remote.py`. The servers reject unknown names immediately, and those
are not cached. A datacenter that has left is dropped at its next refresh. A remote datacenter
authorizes its own tokens, so it gets no access to this host's services, checks and settings.
"""

import contextlib
import time

from coordd.client import request_types
from coordd.errors import BusyError, CoorddError
from coordd.messages.client import Read, ReadResult, ServerInfo, Servers, ServersRequest
from coordd.messages.query import Query
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.cluster_client import ClusterClient, unwrap
from coordd_agent.requests.dispatch import Requests
from coordd_agent.runtime.future import Future, StartTask
from coordd_agent.runtime.internal_errors import to_client_error
from coordd_agent.runtime.limits import record_refusal
from coordd_agent.views.federation import Federation
from coordd_agent.views.remote import JoinedNames, Remote, RemoteQuery, confirmed_names, joined
from coordd_agent.views.table import Subscriptions

_FRESH_S = 30.0
TIMEOUT_S = 5.0
MAX_LOOKUPS = 64
"""Concurrent lookups of names that the agent does not know yet. Any client can invent them."""


class Datacenter:
    def __init__(self, name: str, cluster: ClusterClient, start_task: StartTask) -> None:
        self.name = name
        self.servers: tuple[ServerInfo, ...] = ()
        self.refreshed_at = 0.0
        self._remote = Remote(cluster, name)
        self.authorizers = Authorizers(self._remote, remote=True)
        self.subscriptions = Subscriptions(self._remote, start_task, self.authorizers, remote=True)
        self.requests = Requests(self._remote, self.subscriptions, self.authorizers, None, start_task)

    async def refresh(self) -> None:
        """Fetch the datacenter's servers, and whether it has ACLs enabled. Raises: RequestError."""
        self.refreshed_at = time.monotonic()
        reply = await self._remote.request(ServersRequest(), timeout=TIMEOUT_S)
        self.servers = request_types.expect(reply, Servers).servers
        await self.authorizers.of("")


class Datacenters:
    def __init__(
        self, here: str, cluster: ClusterClient, start_task: StartTask, federation: Federation | None = None
    ) -> None:
        self.here = here
        self.federation = federation or Federation(cluster)
        self._cluster = cluster
        self._start_task = start_task
        self._known: dict[str, Datacenter] = {}
        self._lookups: dict[str, Future[Datacenter | CoorddError]] = {}
        self._local_cluster: tuple[str, str] | None = None

    def record_local(self, cluster_id: str, name: str) -> None:
        self._local_cluster = cluster_id, name

    def is_local(self, name: str) -> bool | None:
        """Return whether this is the `cluster_name` of the agent's cluster, or None if that is unknown.
        `here` proves nothing, because its default is the same in every datacenter."""
        if self._local_cluster is None or self._local_cluster[0] != self._cluster.cluster_id:
            return None
        return name == self._local_cluster[1]

    async def find(self, name: str) -> Datacenter:
        """Return a remote datacenter. Raises: NoPathError if it is unknown or unreachable;
        RequestError."""
        datacenter = self._known.get(name)
        if datacenter is None:
            return unwrap(await self._lookup(name).future())
        if time.monotonic() - datacenter.refreshed_at > _FRESH_S:
            datacenter.refreshed_at = time.monotonic()
            self._start_task(self._refresh(datacenter))
        return datacenter

    async def read(self, query: Query | RemoteQuery | JoinedNames, token: str) -> ReadResult:
        """Read a query at once, and accept a stale result. A `RemoteQuery` is authorized by the
        local servers. Raises: CoorddError."""
        if isinstance(query, JoinedNames):
            return ReadResult(1, await joined(self._cluster))  # type: ignore[arg-type]  # as in its view
        target = self._cluster
        if isinstance(query, RemoteQuery):
            target, query = Remote(self._cluster, query.datacenter, by_own_token=True), query.query
        reply = await target.ask(request_types.relay(Read(query, "stale"), token, TIMEOUT_S))
        return request_types.expect(reply, ReadResult)

    def _lookup(self, name: str) -> Future[Datacenter | CoorddError]:
        """Return the running lookup of a name, or start one. Raises: BusyError."""
        if name not in self._lookups:
            if len(self._lookups) >= MAX_LOOKUPS:
                record_refusal("datacenter_lookups", f"{MAX_LOOKUPS} unknown datacenters are being looked up")
                raise BusyError("too many unknown datacenters are being looked up; try again later")
            self._lookups[name] = Future()
            self._start_task(self._look_up(name))
        return self._lookups[name]

    async def _look_up(self, name: str) -> None:
        datacenter = Datacenter(name, self._cluster, self._start_task)
        try:
            await datacenter.refresh()
        except Exception as error:
            self._lookups.pop(name).set_result(to_client_error(error))
        else:
            self._known[name] = datacenter
            self._lookups.pop(name).set_result(datacenter)

    async def _refresh(self, datacenter: Datacenter) -> None:
        try:
            await datacenter.refresh()
        except CoorddError:
            datacenter.refreshed_at = 0.0  # the next request retries
            with contextlib.suppress(CoorddError):
                has_left = datacenter.name not in await confirmed_names(self._cluster, groups=True)
                if has_left and self._known.get(datacenter.name) is datacenter:
                    del self._known[datacenter.name]
                    datacenter.subscriptions.stop_keeping()
