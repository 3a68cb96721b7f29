"""The view of the agent that the HTTP API's handlers use."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NoReturn

from coordd.errors import InvalidError
from coordd.messages.client import ServerInfo
from coordd.messages.coordinate import Coordinate
from coordd_agent.access.tokens import OwnToken
from coordd_agent.catalog.heartbeats import Heartbeats
from coordd_agent.catalog.locality import Location
from coordd_agent.info import Metrics
from coordd_agent.requests.control import Control
from coordd_agent.requests.datacenters import Datacenter, Datacenters
from coordd_agent.requests.dispatch import OF_THIS_HOST
from coordd_agent.requests.local_requests import LocalRequests


@dataclass
class AboutAgent:
    node: str
    node_id: str
    meta: Mapping[str, str]
    datacenter: str
    rights: OwnToken
    local: LocalRequests
    control: Control
    beats: Heartbeats
    list_servers: Callable[[], tuple[ServerInfo, ...]]
    all_figures: Metrics
    here: Location
    page_enabled: bool
    dashboard_url: str
    datacenters: Datacenters

    def seen_in(self, there: Datacenter) -> "AboutAgent":
        return _SeenRemote(self, there)

    def metrics(self) -> Mapping[str, str | int | float | bool]:
        return self.all_figures.info().figures

    @property
    def address(self) -> str:
        return self.local.syncer.node.address

    @property
    def servers(self) -> tuple[ServerInfo, ...]:
        return self.list_servers()

    @property
    def coordinate(self) -> Coordinate:
        return self.beats.position.coordinate

    @property
    def acl_enabled(self) -> bool:
        return bool(self.rights.acl_enabled)

    @property
    def default_policy(self) -> str:
        return self.rights.default_policy


class _SeenRemote(AboutAgent):
    """The view for a request to a remote datacenter. It hides this host's state, because only that
    datacenter has authorized the caller's token."""

    def __init__(self, agent: AboutAgent, there: Datacenter) -> None:
        self.datacenter = there.name
        self.node, self.here, self.datacenters = agent.node, agent.here, agent.datacenters
        self._there = there

    def __getattr__(self, name: str) -> NoReturn:
        """Refuse everything else. Raises: InvalidError."""
        raise InvalidError(OF_THIS_HOST)

    @property
    def servers(self) -> tuple[ServerInfo, ...]:
        return self._there.servers

    @property
    def acl_enabled(self) -> bool:
        return bool(self._there.authorizers.enabled)
