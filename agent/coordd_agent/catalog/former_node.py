"""Moves what only the catalog knows of a renamed host to its new node: drains and overridden tags.

The former node is removed with both, so the agent saves them before it claims the new name. It
drains the new node before it registers a service. Only a registered instance can be drained, so such an
instance is registered together with the drain's effect, and its drain follows (`coordd/messages/drain.py`).
"""

import logging
from collections.abc import Container, Iterable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from coordd.access.host_proofs import FIELD
from coordd.client import request_types
from coordd.errors import ConflictError, DeniedError, InvalidError
from coordd.messages import drain
from coordd.messages.client import Read, ReadResult
from coordd.messages.command import Register, ServiceDefinition
from coordd.messages.query import (
    Catalog,
    Checks,
    ListChecks,
    ListNodes,
    NodeCatalog,
    NodeInfo,
    Nodes,
    Query,
    QueryResult,
)
from coordd_agent.catalog.diff import CatalogCopy, LocalNode, SyncCommand
from coordd_agent.catalog.sent_tags import SentTags
from coordd_agent.catalog.state_file import StateFile
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.services.identity import Rename

log = logging.getLogger(__name__)

FILE = "former-node.json"
_CALL_S = 10.0


class _Saved(msgspec.Struct, frozen=True):
    reasons: dict[str, str] = {}
    tags: dict[str, tuple[str, ...]] = {}
    inherited: dict[str, dict[str, tuple[str, ...]]] = {}


class FormerNode:
    def __init__(
        self, directory: Path | None, cluster: ClusterClient, rename: Rename | None, sent_tags: SentTags
    ) -> None:
        """`rename` is the enrolment that has given this host a new node id, if there is one."""
        self._file = StateFile(directory, FILE, _Saved())
        self._cluster = cluster
        self._rename = rename
        self._sent_tags = sent_tags
        self._reasons = dict(self._file.content.reasons)
        """The drains that the new node still lacks, as in `drain.reasons`."""
        self._tags = dict(self._file.content.tags)
        """The former node's tags that the new node still lacks. They include services without
        `enable_tag_override` in the catalog, because an override may omit that flag."""
        self._inherited = self._file.content.inherited
        """The tags that another host has left under the new name, by that name and the service's id."""

    async def collect(self, node: LocalNode, copy: CatalogCopy) -> None:
        """Save the drains and tags of this host's former nodes. `copy` is the catalog's entry of the new name.
        Raises: CoorddError."""
        if (known := copy.node) is not None and (known.name, known.node_id) == (node.name, node.node_id):
            return
        await self._collect(node, node.node_id, self._cluster.token)
        if self._rename and self._rename.former_id:
            try:  # the new token may be restricted to the new name
                await self._collect(node, self._rename.former_id, self._rename.former_token)
            except DeniedError:
                await self._collect(node, self._rename.former_id, self._cluster.token)
        inherited = {key: service.tags for key, service in copy.services.items() if key in self._tags}
        self._inherited = {node.name: inherited} if inherited else {}
        await self._sent_tags.save()
        await self._save()

    async def _save(self) -> None:
        await self._file.save(_Saved(dict(self._reasons), dict(self._tags), self._inherited))

    async def _collect(self, node: LocalNode, node_id: str, token: str) -> None:
        for former in (await self._read(ListNodes(node_id), Nodes, token)).nodes if node_id else ():
            if former.node_id == node_id and former.node != node.name and _may_be_same_host(former, node):
                checks = (await self._read(ListChecks(former.node, status="passing"), Checks, token)).checks
                self._reasons |= drain.reasons(info.check for info in checks)
                await self._collect_tags(former.node, token)

    async def _collect_tags(self, node: str, token: str) -> None:
        after = ""
        while True:
            page = await self._read(NodeCatalog(node, after), Catalog, token)
            for info in (info for entry in page.entries for info in entry.services):
                self._tags[info.service.id] = info.service.tags
                self._sent_tags.carry_over(info.service, is_unmodified=info.modify_index == info.create_index)
            if not (after := page.next):
                return

    async def _read[R: QueryResult](self, query: Query, kind: type[R], token: str) -> R:
        reply = await self._cluster.ask(request_types.relay(Read(query), token, _CALL_S))
        return request_types.expect(request_types.expect(reply, ReadResult).value, kind)

    def apply_to(self, command: SyncCommand, renewed: Container[str]) -> SyncCommand:
        """Return the command with the tags and the effects of the drains that its services still lack. The
        services in `renewed` keep their own tags."""
        if not (self._reasons or self._tags) or not isinstance(command, Register):
            return command
        services = tuple(
            replace(row, tags=self._tags.get(row.id, row.tags))
            if row.enable_tag_override and row.id not in renewed
            else row
            for row in command.services
        )
        effects = [drain.effect(row.id, self._reasons[row.id]) for row in command.services if row.id in self._reasons]
        checks = {check.id: check for check in (*effects, *command.checks)}  # local maintenance replaces an effect
        return replace(command, services=services, checks=tuple(checks.values()))

    def outdated(self, copy: CatalogCopy) -> set[str]:
        """Return the services that must be written because they still have another host's tags. Call this
        after `restore`."""
        return self._tags.keys() & copy.services.keys()

    def written(self, services: Iterable[ServiceDefinition]) -> None:
        for service in services:
            self._tags.pop(service.id, None)

    async def restore(self, node: str, copy: CatalogCopy) -> None:
        """Drain the claimed node, and those of its instances that the catalog has. Raises: CoorddError."""
        inherited = self._inherited.get(node, {})
        self.written(service for key, service in copy.services.items() if service.tags != inherited.get(key))
        for service_id in sorted(self._reasons.keys() & {"", *copy.services}):
            reason = self._reasons[service_id]
            try:
                await self._cluster.write(drain.SetDrain(node, service_id, reason), numbered=False, timeout=_CALL_S)
            except (ConflictError, InvalidError) as error:
                log.warning("a drain from before this host's rename is not restored: %s", error)
            else:
                copy.drains[service_id] = reason
            if (check := copy.checks.get(drain.maintenance_id(service_id))) and drain.is_effect(check):
                del copy.checks[check.id]
            del self._reasons[service_id]
        await self._save()


def _may_be_same_host(former: NodeInfo, node: LocalNode) -> bool:
    """Return False for the original of a clone, which has another id and none of this host's marks."""
    theirs, ours = (set(str(each.later.get(FIELD, "")).split()) for each in (former, node))
    return former.node_id == node.node_id or not (theirs and ours and theirs.isdisjoint(ours))
