"""An agent's registry without a disk, and its anti-entropy."""

import contextlib
from collections.abc import AsyncIterator, Iterable

from coordd.messages.command import AgentRun, ServiceDefinition
from coordd.messages.local import CheckSpec
from coordd_agent.catalog.anti_entropy import AntiEntropy
from coordd_agent.catalog.diff import LocalNode
from coordd_agent.services.registrar import Change
from coordd_agent.services.registrations import register
from coordd_agent.services.registry import Registry
from coordd_agent.settings import SyncSettings
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.tasks import running

NODE = LocalNode("h1", "10.0.0.1", "id-1")
WEB = ServiceDefinition("web", "web", port=80)


class MemoryRegistrar:
    """Applies each change at once, without a disk."""

    warnings: tuple[str, ...] = ()

    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    async def change(self, change: Change) -> None:
        self._registry.adopt(change(self._registry.registered))


def put_service(registry: Registry, service: ServiceDefinition, checks: Iterable[CheckSpec] = ()) -> None:
    registry.adopt(register(registry.registered, service, checks))


def registered(*services: ServiceDefinition) -> Registry:
    """Return a registry with these services, each with a TCP check."""
    registry = Registry()
    for service in services:
        put_service(registry, service, [CheckSpec(tcp="h:1")])
    return registry


def new_anti_entropy(cluster: UnitCluster, registry: Registry, **settings: float) -> AntiEntropy:
    anti_entropy = AntiEntropy(NODE, registry, cluster.agent_client, SyncSettings(**settings), AgentRun("run1"))
    registry._on_change = lambda ids: anti_entropy.changed()
    return anti_entropy


@contextlib.asynccontextmanager
async def syncing(cluster: UnitCluster, registry: Registry, **settings: float) -> AsyncIterator[AntiEntropy]:
    """Run anti-entropy until the end of the block."""
    anti_entropy = new_anti_entropy(cluster, registry, **settings)
    async with running(anti_entropy.run()):
        yield anti_entropy
