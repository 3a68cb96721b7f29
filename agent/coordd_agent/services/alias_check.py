"""The alias check, which mirrors the status of a service or node on any agent. It has no interval:
it updates when the target's checks change."""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from coordd.backoff import Backoff
from coordd.errors import CoorddError
from coordd.messages.check import CheckSpec
from coordd.messages.command import CheckStatus
from coordd.messages.definition import severity
from coordd.messages.query import Catalog, NodeCatalog, QueryResult
from coordd_agent.checks.schedule import Outcome
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.services.registry import Registry

DEBOUNCE_S = 0.1
"""Changes within this time are coalesced. With hundreds of checks, some are always changing."""
_RETRY_S, _MAX_RETRY_S = 0.5, 15.0


class _Check(NamedTuple):
    name: str
    status: CheckStatus
    output: str


async def follow_registry(
    check_id: str, spec: CheckSpec, registry: Registry, changed: asyncio.Event, report: Callable[[Outcome], None]
) -> None:
    """Report the status of a target on this host, and each change of it, until cancelled."""
    while True:
        changed.clear()
        if spec.alias and spec.alias not in registry.services:
            report(_absent(spec))
        else:
            report(_worst(_checks_here(registry, spec.alias, check_id)))
        await changed.wait()
        await asyncio.sleep(DEBOUNCE_S)


async def follow_catalog(spec: CheckSpec, cluster: ClusterClient, report: Callable[[Outcome], None]) -> None:
    """Report the status of a target on another node, and each change of it, until cancelled. The
    last status is kept while no server is reachable."""
    backoff = Backoff(_RETRY_S, _MAX_RETRY_S)
    while True:
        with contextlib.suppress(CoorddError):
            async with contextlib.aclosing(cluster.subscribe(NodeCatalog(spec.alias_node))) as views:
                async for view in views:
                    report(_in_catalog(spec, view.value))
                    backoff.reset()
        await asyncio.sleep(backoff.next_with_jitter())


def _checks_here(registry: Registry, service_id: str, without: str) -> Iterator[_Check]:
    """Yield the checks of the service and of this host, except `without`, the alias check. That may
    be a host check, and must not depend on itself."""
    for check_id, state in registry.checks.items():
        if state.service_id in ("", service_id) and check_id != without:
            yield _Check(state.spec.name, state.status, state.output)
    if {"", service_id} & registry.registered.maintenance.keys():
        yield _Check("Maintenance Mode", "critical", "")


def _in_catalog(spec: CheckSpec, value: QueryResult) -> Outcome:
    entry = next(iter(value.entries), None) if isinstance(value, Catalog) else None
    if entry is None or (spec.alias and all(item.service.id != spec.alias for item in entry.services)):
        return _absent(spec)
    checks = (info.check for info in entry.checks)
    return _worst(
        _Check(check.name, check.status, check.output) for check in checks if check.service_id in ("", spec.alias)
    )


def _absent(spec: CheckSpec) -> Outcome:
    where = f"node {spec.alias_node}" if spec.alias_node else "this node"
    return Outcome(
        "critical", f"Service {spec.alias} could not be found on {where}" if spec.alias else f"There is no {where}"
    )


def _worst(checks: Iterable[_Check]) -> Outcome:
    """Return the worst status, with Consul's output."""
    worst = max(checks, key=lambda check: severity(check.status), default=None)
    if worst is None or worst.status == "passing":
        return Outcome("passing", "All checks passing." if worst else "No checks found.")
    return Outcome(worst.status, f'Aliased check "{worst.name}" failing: {worst.output}')
