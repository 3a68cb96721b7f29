"""The view of the agent that the HTTP API's handlers use."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple, NoReturn, Protocol

from coordd.access.authorizer import Authorizer
from coordd.errors import InvalidError
from coordd.lru import LruCache
from coordd.messages.client import Info, ServerInfo
from coordd.messages.coordinate import Coordinate
from coordd.messages.status import Replies
from coordd_agent.access.tokens import OwnToken
from coordd_agent.catalog.heartbeats import Heartbeats
from coordd_agent.catalog.locality import Location
from coordd_agent.requests.control import Control
from coordd_agent.requests.datacenters import Datacenter, Datacenters
from coordd_agent.requests.dispatch import LOCAL_ONLY_MESSAGE
from coordd_agent.requests.local_requests import LocalRequests

MAX_EVENT_VERDICTS = 4096
"""Far more than the events that the servers keep, so a stored event never loses its verdict."""
_MAX_STATUSES = 64


class SharedStatus(NamedTuple):
    began: float
    authorizer: Authorizer | None
    """The token's permissions when the reads began, if they were known."""
    replies: asyncio.Task[Replies]


class MetricsSource(Protocol):
    def info(self) -> Info: ...


@dataclass
class AboutAgent:
    node: str
    node_id: str
    meta: Mapping[str, str]
    datacenter: str
    permissions: OwnToken
    local: LocalRequests
    control: Control
    heartbeats: Heartbeats
    list_servers: Callable[[], tuple[ServerInfo, ...]]
    all_metrics: MetricsSource
    here: Location
    ui_enabled: bool
    dashboard_url: str
    datacenters: Datacenters
    list_former_servers: Callable[[], tuple[ServerInfo, ...]]
    is_dev: bool = False
    """Whether `coordctl dev` runs this agent."""
    event_verdicts: LruCache[bytes, bool] = field(default_factory=lambda: LruCache(MAX_EVENT_VERDICTS))
    """Whether each user event is for this host; see `consul/events/targets.py`."""
    shared_statuses: LruCache[tuple[str, str], SharedStatus] = field(default_factory=lambda: LruCache(_MAX_STATUSES))
    """The recent answers of `/v1/coordd/status`, by datacenter and token."""

    is_remote: ClassVar[bool] = False

    def for_datacenter(self, remote: Datacenter) -> AboutAgent:
        return _RemoteView(self, remote)

    def metrics(self) -> Mapping[str, str | int | float | bool]:
        return self.all_metrics.info().figures

    @property
    def address(self) -> str:
        return self.local.anti_entropy.node.address

    @property
    def servers(self) -> tuple[ServerInfo, ...]:
        return self.list_servers()

    @property
    def expected_servers(self) -> tuple[ServerInfo, ...]:
        """The servers to monitor. Until one has responded, they are those of the agent's last run,
        or the configured ones."""
        return self.servers or self.list_former_servers()

    @property
    def coordinate(self) -> Coordinate:
        return self.heartbeats.position.coordinate

    @property
    def acl_enabled(self) -> bool:
        return bool(self.permissions.acl_enabled)

    @property
    def acl_known(self) -> asyncio.Event:
        return self.permissions.acl_known

    @property
    def default_policy(self) -> str:
        return self.permissions.default_policy


class _RemoteView(AboutAgent):
    """The view for a request to a remote datacenter. It hides this host's state, because only that
    datacenter has authorized the caller's token."""

    is_remote = True

    def __init__(self, agent: AboutAgent, remote: Datacenter) -> None:
        self.datacenter = remote.name
        self.node, self.here, self.datacenters = agent.node, agent.here, agent.datacenters
        self.shared_statuses = agent.shared_statuses
        self._remote = remote

    def __getattr__(self, name: str) -> NoReturn:
        """Refuse everything else. Raises: InvalidError."""
        raise InvalidError(LOCAL_ONLY_MESSAGE)

    @property
    def servers(self) -> tuple[ServerInfo, ...]:
        return self._remote.servers

    @property
    def expected_servers(self) -> tuple[ServerInfo, ...]:
        return self._remote.servers

    @property
    def acl_enabled(self) -> bool:
        return bool(self._remote.authorizers.enabled)
