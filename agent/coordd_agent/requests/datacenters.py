"""The remote datacenters that this agent's clients have sent requests to.

A `Datacenter` is created on first use. It has the same components as the agent has for the local
datacenter, built on `cluster/remote.py`. The servers reject unknown names immediately, and those
are not cached. A remote datacenter authorizes its own tokens, so it gets no access to this host's
services, checks and settings.
"""

import time
from typing import NamedTuple

from coordd.client import request_types
from coordd.errors import BusyError, CoorddError
from coordd.messages.client import Read, ReadResult, ServerInfo, Servers, ServersRequest
from coordd.messages.prepared_query import PreparedQueryInfo
from coordd.messages.query import Health, HealthEntry
from coordd.services.query_selection import select_instances
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.cluster.client import ClusterClient
from coordd_agent.cluster.prepared_queries import failover_order, instances_query
from coordd_agent.cluster.remote import Remote, joined
from coordd_agent.cluster.subscriptions import StartTask, Subscriptions
from coordd_agent.future import Future
from coordd_agent.internal_errors import to_client_error
from coordd_agent.limits import record_refusal
from coordd_agent.requests.dispatch import Requests

_FRESH_S = 30.0
_TIMEOUT_S = 5.0
MAX_LOOKUPS = 64
"""Concurrent lookups of names that the agent does not know yet. Any client can invent them."""


class Datacenter:
    def __init__(self, name: str, cluster: ClusterClient, start_task: StartTask) -> None:
        self.name = name
        self.servers: tuple[ServerInfo, ...] = ()
        self.refreshed_at = 0.0
        self._remote = Remote(cluster, name)
        self.authorizers = Authorizers(self._remote, remote=True)
        subscriptions = Subscriptions(self._remote, start_task, self.authorizers, remote=True)
        self.requests = Requests(self._remote, subscriptions, self.authorizers, None, start_task)

    async def refresh(self) -> None:
        """Fetch the datacenter's servers, and whether it has ACLs enabled. Raises: RequestError."""
        self.refreshed_at = time.monotonic()
        reply = await self._remote.request(ServersRequest(), timeout=_TIMEOUT_S)
        self.servers = request_types.expect(reply, Servers).servers
        await self.authorizers.of("")


class Failover(NamedTuple):
    """The result of a prepared query's failover to other datacenters."""

    instances: tuple[HealthEntry, ...] = ()
    datacenter: str = ""
    """The last datacenter queried, or ""."""
    attempts: int = 0


class Datacenters:
    def __init__(self, here: str, cluster: ClusterClient, start_task: StartTask) -> None:
        self._here = here
        self._cluster = cluster
        self._start_task = start_task
        self._known: dict[str, Datacenter] = {}
        self._lookups: dict[str, Future[Datacenter | CoorddError]] = {}

    async def find(self, name: str) -> Datacenter:
        """Return a remote datacenter. Raises: NoPathError if it is unknown or unreachable;
        RequestError."""
        datacenter = self._known.get(name)
        if datacenter is None:
            if isinstance(result := await self._lookup(name).future(), CoorddError):
                raise result.with_traceback(None)
            return result
        if time.monotonic() - datacenter.refreshed_at > _FRESH_S:
            datacenter.refreshed_at = time.monotonic()
            self._start_task(self._refresh(datacenter))
        return datacenter

    async def names(self) -> tuple[str, ...]:
        """Return the joined datacenters, the nearest first. Raises: CoorddError."""
        return await joined(self._cluster)

    async def fail_over(self, prepared: PreparedQueryInfo, token: str, failed: str) -> Failover:
        """Try a prepared query's failover datacenters in order until one has instances. An
        unreachable datacenter counts as empty.

        `failed` is the query's own datacenter. `token` must be valid there and have read permission
        on the service, unless the query has its own token.
        """
        query = prepared.query
        names = [name for name in (self._here, *await self.names()) if name != failed]
        result = Failover()
        body = Read(instances_query(prepared, is_known=failed == self._here), "stale")
        for name in failover_order(query, names):
            result = Failover((), name, result.attempts + 1)
            target = Remote(self._cluster, name, by_own_token=True) if name != self._here else self._cluster
            try:
                reply = await target.ask(request_types.relay(body, token, _TIMEOUT_S))
                health = request_types.expect(request_types.expect(reply, ReadResult).value, Health)
            except CoorddError:
                continue
            if instances := select_instances(query, health):
                return result._replace(instances=instances)
        return result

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
