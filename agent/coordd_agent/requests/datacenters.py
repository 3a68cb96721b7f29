"""The joined datacenters, as far as this agent's callers ask for them.

A `Datacenter` has the same parts as the agent has for its own one, made of the same classes over
`cluster/remote.py` when somebody first asks for it. The servers refuse unknown names at once, and
nothing is kept of them here. A datacenter judges its own tokens, so it has no way to the services,
checks and settings of this host.
"""

import time
from typing import NamedTuple

from coordd.client import request_types
from coordd.errors import BusyError, CoorddError
from coordd.messages.client import Read, ReadResult, ServerInfo, Servers, ServersRequest
from coordd.messages.prepared_query import PreparedQueryInfo
from coordd.messages.query import Health, HealthEntry
from coordd.services.query_selection import chosen
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.cluster.client import ClusterClient
from coordd_agent.cluster.prepared_queries import failover_order, instances_query
from coordd_agent.cluster.remote import Remote, joined
from coordd_agent.cluster.subscriptions import StartTask, Subscriptions
from coordd_agent.future import Future
from coordd_agent.internal_errors import answerable
from coordd_agent.limits import record_refusal
from coordd_agent.requests.dispatch import Requests

_FRESH_S = 30.0
_LOOK_S = 5.0
MAX_LOOKUPS = 64
"""Concurrent lookups of names that the agent does not know yet. Any client can invent them."""


class Datacenter:
    def __init__(self, name: str, cluster: ClusterClient, start_task: StartTask) -> None:
        self.name = name
        self.servers: tuple[ServerInfo, ...] = ()
        self.looked_at = 0.0
        self._remote = Remote(cluster, name)
        self.authorizers = Authorizers(self._remote, remote=True)
        subscriptions = Subscriptions(self._remote, start_task, self.authorizers, remote=True)
        self.requests = Requests(self._remote, subscriptions, self.authorizers, None, start_task)

    async def look(self) -> None:
        """Ask for its servers, and whether it has access control. Raises: RequestError."""
        self.looked_at = time.monotonic()
        reply = await self._remote.request(ServersRequest(), timeout=_LOOK_S)
        self.servers = request_types.expect(reply, Servers).servers
        await self.authorizers.of("")


class Failover(NamedTuple):
    """What a prepared query has found in other datacenters."""

    instances: tuple[HealthEntry, ...] = ()
    datacenter: str = ""
    """The last one that was asked, or "" if none was."""
    asked: int = 0


class Datacenters:
    def __init__(self, here: str, cluster: ClusterClient, start_task: StartTask) -> None:
        self._here = here
        self._cluster = cluster
        self._start_task = start_task
        self._known: dict[str, Datacenter] = {}
        self._lookups: dict[str, Future[Datacenter | CoorddError]] = {}

    async def find(self, name: str) -> Datacenter:
        """Raises: NoPathError if there is none or it can't be reached; RequestError."""
        there = self._known.get(name)
        if there is None:
            if isinstance(result := await self._lookup(name).future(), CoorddError):
                raise result.with_traceback(None)
            return result
        if time.monotonic() - there.looked_at > _FRESH_S:
            there.looked_at = time.monotonic()
            self._start_task(self._look_again(there))
        return there

    async def names(self) -> tuple[str, ...]:
        """Return the joined datacenters, the nearest first. Raises: CoorddError."""
        return await joined(self._cluster)

    async def fail_over(self, prepared: PreparedQueryInfo, token: str, failed: str) -> Failover:
        """Look for instances in the datacenters that a prepared query names, until one has some.
        One that can't be reached counts as one without instances.

        `failed` is the datacenter of the query. `token` is one of there, and must allow to read the
        service, unless the query has a token of its own.
        """
        query = prepared.query
        names = [name for name in (self._here, *await self.names()) if name != failed]
        found = Failover()
        body = Read(instances_query(prepared, is_known=failed == self._here), "stale")
        for name in failover_order(query, names):
            found = Failover((), name, found.asked + 1)
            there = Remote(self._cluster, name, by_own_token=True) if name != self._here else self._cluster
            try:
                reply = await there.ask(request_types.relay(body, token, _LOOK_S))
                health = request_types.expect(request_types.expect(reply, ReadResult).value, Health)
            except CoorddError:
                continue
            if instances := chosen(query, health):
                return found._replace(instances=instances)
        return found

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
        there = Datacenter(name, self._cluster, self._start_task)
        try:
            await there.look()
        except Exception as error:
            self._lookups.pop(name).come(answerable(error))
        else:
            self._known[name] = there
            self._lookups.pop(name).come(there)

    async def _look_again(self, there: Datacenter) -> None:
        try:
            await there.look()
        except CoorddError:
            there.looked_at = 0.0  # the next request looks again
