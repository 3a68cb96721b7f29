"""The alias check, which mirrors the status of a service or node on any agent. It has no interval:
it updates when the target's checks change.

The status comes from everything that the agent's token or the alias's token may read. The name and
output of a failing check are copied only if the alias's token may read that check.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import NamedTuple, TypeAlias

import msgspec

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.backoff import Backoff
from coordd.errors import CoorddError
from coordd.messages.check import CheckSpec
from coordd.messages.client import View
from coordd.messages.command import CheckStatus
from coordd.messages.definition import severity
from coordd.messages.query import Catalog, NodeCatalog
from coordd.services.check_kinds import kind_of
from coordd_agent.checks.schedule import Outcome
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.services.registrations import Registrations
from coordd_agent.services.registry import CheckState, Registry

DEBOUNCE_S = 0.1
"""Changes within this time are coalesced. With hundreds of checks, some are always changing."""
_RETRY_S, _MAX_RETRY_S = 0.5, 15.0
_LOOKUP_TIMEOUT_S = 0.5
"""How long a failure may wait for the token's permissions before it is reported without details."""
_RECHECK_S = 15.0
"""How often the token's permissions are checked again while a local target is failing."""
_HIDDEN = "An aliased check is failing. The token that registered this check can't read it."
_DENIED = View(0, 0, 0, Catalog(()), filtered=True)

AuthorizerOf: TypeAlias = Callable[[str], Awaitable[Authorizer]]


class _Check(NamedTuple):
    name: str
    status: CheckStatus
    output: str
    service_id: str


class Reader(NamedTuple):
    """The token of an alias check, if it has one."""

    token: str | None = None
    is_restricted: bool = False
    """Whether the output may only show what the token may read."""


_AGENT = Reader()


def with_token(spec: CheckSpec, authorizer: Authorizer, token: str) -> CheckSpec:
    """Return the check as it is saved for this caller. An alias keeps a restricted caller's token."""
    saved = token if (spec.alias or spec.alias_node) and not authorizer.unrestricted else None
    return spec if spec.alias_token == saved else msgspec.structs.replace(spec, alias_token=saved)


def reader_of(known: Registrations, check_id: str) -> Reader:
    """Return the check's own token, or else its service's. No token restricts a check from a file."""
    check = known.checks[check_id]
    token = check.spec.alias_token
    if token is None and (service := known.services.get(check.service_id)):
        token = service.token or None
    return Reader(token, token is not None and not check.file)


def is_local(spec: CheckSpec, node: str) -> bool:
    """Return whether a check is an alias whose target is on this node."""
    has_local_target = spec.alias_node.lower() == node.lower() if spec.alias_node else bool(spec.alias)
    return has_local_target and kind_of(spec).name == "alias"


# --- a target on this host --------------------------------------------------------------------------------------------


async def follow_registry(
    check_id: str,
    spec: CheckSpec,
    registry: Registry,
    changed: asyncio.Event,
    report: Callable[[Outcome], None],
    node: str = "",
    reader: Reader = _AGENT,
    authorizer_of: AuthorizerOf | None = None,
) -> None:
    """Report the status of a target on this host, and each change of it, until cancelled."""
    while True:
        changed.clear()
        recheck_s = None
        if spec.alias and spec.alias not in registry.services:
            report(_absent(spec))
        else:
            worst, authorizer = _worst(_checks_here(registry, node, check_id, spec.alias)), ALLOW_ALL
            service = registry.services.get(worst.service_id) if worst else None
            owner = ("service", service.definition.name) if service else ("node", node)
            if worst and worst.status != "passing" and reader.is_restricted:
                authorizer, recheck_s = await _permissions(reader.token or "", authorizer_of), _RECHECK_S
            report(_outcome(worst, may_read=authorizer.allows(*owner, "read")))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(recheck_s):
                await changed.wait()
        await asyncio.sleep(DEBOUNCE_S)


async def _permissions(token: str, authorizer_of: AuthorizerOf | None) -> Authorizer:
    """Return the token's permissions, or no permissions if they are unknown."""
    if authorizer_of is not None:
        with contextlib.suppress(CoorddError, TimeoutError):
            async with asyncio.timeout(_LOOKUP_TIMEOUT_S):
                return await authorizer_of(token)
    return Authorizer()


def _checks_here(registry: Registry, node: str, check_id: str, target: str) -> Iterator[_Check]:
    """Yield the checks that an alias depends on: those of its target and of this host.

    Aliases in a cycle would keep each other critical forever. So an alias that depends on this one
    is replaced by the checks of its own target.
    """
    aliases = _aliases_reachable_from(target, registry.checks, node)
    own = registry.checks.get(check_id)
    dependents = _reachable({own.service_id if own else ""}, _edges(aliases.values(), reverse=True))
    cyclic = {key: state for key, state in aliases.items() if "" in dependents or state.spec.alias in dependents}
    targets = _reachable({"", target}, _edges(cyclic.values()))
    for key, state in registry.checks.items():
        if state.service_id not in targets or key == check_id:
            continue
        if key not in cyclic:
            yield _Check(state.spec.name, state.status, state.output, state.service_id)
        elif state.spec.alias and state.spec.alias not in registry.services:
            yield _Check(state.spec.name, *_absent(state.spec), state.service_id)
    for service_id in registry.registered.effective_maintenance():
        if service_id in targets:
            yield _Check("Maintenance Mode", "critical", "", service_id)


def _aliases_reachable_from(target: str, checks: Mapping[str, CheckState], node: str) -> dict[str, CheckState]:
    """Return the local aliases that a service depends on, directly or indirectly, by check id."""
    by_service = defaultdict(list)
    for key, state in checks.items():
        if state.spec.alias or state.spec.alias_node:
            by_service[state.service_id].append(key)
    aliases, pending = {}, ["", target]
    while pending:
        for key in by_service.pop(pending.pop(), ()):
            if is_local(checks[key].spec, node):
                aliases[key] = checks[key]
                pending.append(checks[key].spec.alias)
    return aliases


def _edges(aliases: Iterable[CheckState], *, reverse: bool = False) -> Mapping[str, set[str]]:
    """Map the id of each alias's service to the ids that it depends on. "" is the host."""
    edges = defaultdict(set)
    for state in aliases:
        for target in ("", state.spec.alias):
            start, end = (target, state.service_id) if reverse else (state.service_id, target)
            edges[start].add(end)
    return edges


def _reachable(start: set[str], edges: Mapping[str, set[str]]) -> set[str]:
    reached, pending = set(start), list(start)
    while pending:
        new = edges.get(pending.pop(), set()) - reached
        reached |= new
        pending += new
    return reached


# --- a target on another node -----------------------------------------------------------------------------------------


async def follow_catalog(
    spec: CheckSpec, cluster: ClusterClient, report: Callable[[Outcome], None], reader: Reader = _AGENT
) -> None:
    """Report the status of a target on another node, and each change of it, until cancelled. The
    last status is kept while no server is reachable."""
    views: dict[str | None, View] = {}  # by token; None is the agent's

    def update(token: str | None, view: View) -> None:
        views[token] = view
        if None in views and (outcome := _in_catalog(spec, views[None], views.get(reader.token), reader)):
            report(outcome)

    async def follow(token: str | None) -> None:
        backoff = Backoff(_RETRY_S, _MAX_RETRY_S)
        while True:
            with contextlib.suppress(CoorddError):
                async with contextlib.aclosing(cluster.subscribe(NodeCatalog(spec.alias_node), token=token)) as updates:
                    async for view in updates:
                        update(token, view)
                        backoff.reset()
            if token is not None:
                update(token, _DENIED)
            await asyncio.sleep(backoff.next_with_jitter())

    async with asyncio.TaskGroup() as group:
        for token in dict.fromkeys((None, reader.token)):
            group.create_task(follow(token))


def _in_catalog(spec: CheckSpec, agent_view: View, reader_view: View | None, reader: Reader) -> Outcome | None:
    """Return the result, or None if it depends on the reader's view, which has not arrived yet."""
    readable = _checks_in(spec, reader_view) if reader_view else None
    if (checks := _checks_in(spec, agent_view)) is not None:
        return _outcome(_worst(checks), may_read=readable is not None or not reader.is_restricted)
    if not agent_view.filtered:
        return _absent(spec)
    if reader_view is None:
        return None
    if readable is not None:
        return _outcome(_worst(readable), may_read=True)
    if not reader_view.filtered:
        return _absent(spec)
    target = f"Service {spec.alias} on node {spec.alias_node}" if spec.alias else f"Node {spec.alias_node}"
    return Outcome("critical", f"{target} could not be found, or no token here has permission to read it")


def _checks_in(spec: CheckSpec, view: View) -> list[_Check] | None:
    """Return the checks of the target and its node, or None if the view lacks the target."""
    entry = next(iter(view.value.entries), None) if isinstance(view.value, Catalog) else None
    if entry is None or (spec.alias and all(item.service.id != spec.alias for item in entry.services)):
        return None
    checks = (info.check for info in entry.checks if info.check.service_id in ("", spec.alias))
    return [_Check(check.name, check.status, check.output, check.service_id) for check in checks]


# --- results ----------------------------------------------------------------------------------------------------------


def _absent(spec: CheckSpec) -> Outcome:
    where = f"node {spec.alias_node}" if spec.alias_node else "this node"
    return Outcome(
        "critical", f"Service {spec.alias} could not be found on {where}" if spec.alias else f"There is no {where}"
    )


def _worst(checks: Iterable[_Check]) -> _Check | None:
    return max(checks, key=lambda check: severity(check.status), default=None)


def _outcome(worst: _Check | None, *, may_read: bool) -> Outcome:
    """Return the status of the worst check, with Consul's output."""
    if worst is None or worst.status == "passing":
        return Outcome("passing", "All checks passing." if worst else "No checks found.")
    return Outcome(worst.status, f'Aliased check "{worst.name}" failing: {worst.output}' if may_read else _HIDDEN)
