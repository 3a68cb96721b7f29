"""Decides whose tags a service with `enable_tag_override` has: the agent's or the catalog's.

Other programs may change such tags in the catalog, so a difference does not show which side is newer.
The agent therefore saves the tags that the catalog has acknowledged. A service's tags are *pending*, and
replace the catalog's, if they lack such a record, if a request has registered the service again, or if a
restore has brought back tags that the agent had replaced.

Without a valid file, as after an upgrade, the tags at the agent's start count as sent.
"""

from collections.abc import Iterable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from coordd.messages.command import AgentRun, ServiceDefinition
from coordd_agent.catalog.diff import CatalogCopy
from coordd_agent.catalog.state_file import StateFile
from coordd_agent.services.registry import Registry

FILE = "sent-tags.json"
_MAX_EARLIER = 4
_MAX_REMOVED = 64
"""The records of this many deregistered services are kept, because a restore can bring back their tags."""


class _Sent(msgspec.Struct, frozen=True):
    name: str
    tags: tuple[str, ...]
    earlier: tuple[tuple[str, ...], ...] = ()
    """The tags that the agent has sent before these, newest first."""
    is_pending: bool = False

    def matches(self, service: ServiceDefinition) -> bool:
        return (self.name, self.tags) == (service.name, service.tags)


class _Saved(msgspec.Struct, frozen=True):
    run: str = ""
    """The run that wrote the file. The file is outdated if a later run did not write it, as after a rollback."""
    services: dict[str, _Sent] = {}


class SentTags:
    def __init__(self, directory: Path | None, run: AgentRun, registry: Registry) -> None:
        self._file = StateFile(directory, FILE, _Saved())
        self._run_id = run.id
        self._registry = registry
        self._has_record = self._file.content.run in run.before
        self._sent = dict(self._file.content.services) if self._has_record else {}

    def is_pending(self, service_id: str) -> bool:
        service, sent = self._registry.services.get(service_id), self._sent.get(service_id)
        if service is None or not service.definition.enable_tag_override or not self._has_record:
            return False
        return sent is None or sent.is_pending or not sent.matches(service.definition)

    def renew(self, service_id: str) -> None:
        self._prune()
        self._set_pending(service_id)

    def _set_pending(self, service_id: str) -> None:
        if sent := self._sent.get(service_id):
            self._sent[service_id] = replace(sent, is_pending=True)

    def written(self, services: Iterable[ServiceDefinition]) -> None:
        """Record an acknowledged write, unless it has only repeated the catalog's tags."""
        for service in services:
            sent, old = _Sent(service.name, service.tags), self._sent.get(service.id)
            if self.is_pending(service.id) and sent.matches(self._registry.services[service.id].definition):
                earlier = [tags for tags in (old.tags, *old.earlier) if tags != sent.tags] if old else []
                self._sent[service.id] = replace(sent, earlier=tuple(earlier[:_MAX_EARLIER]))

    def renew_restored(self, copy: CatalogCopy) -> None:
        """Compare the records with a newly read catalog. A restore creates each service anew."""
        for key in copy.unmodified & self._sent.keys():
            if copy.services[key].tags in self._sent[key].earlier:
                self._set_pending(key)

    def carry_over(self, service: ServiceDefinition, *, is_unmodified: bool) -> None:
        """Compare the records with a service of the former node. A rename also creates each service again, so
        `renew_restored` would mistake an override with earlier tags for a restore."""
        if (sent := self._sent.get(service.id)) is None or service.tags not in sent.earlier:
            return
        if is_unmodified:
            self._set_pending(service.id)
        else:
            self._sent[service.id] = replace(sent, earlier=tuple(tags for tags in sent.earlier if tags != service.tags))

    async def save(self) -> None:
        """Save the records. Call this before a write too, because a write that fails may have had its effect."""
        self._prune()
        await self._file.save(_Saved(self._run_id, dict(self._sent)))

    def _prune(self) -> None:
        services = {
            key: row.definition for key, row in self._registry.services.items() if row.definition.enable_tag_override
        }
        if not self._has_record:
            self._sent = {key: _Sent(service.name, service.tags) for key, service in services.items()}
            self._has_record = True
        # Removed services come first, so the oldest removal is the first to be dropped.
        removed = [key for key in self._sent if key not in services][-_MAX_REMOVED:]
        self._sent = {key: self._sent[key] for key in (*removed, *services) if key in self._sent}
        for key in (*removed, *filter(self.is_pending, services)):
            self._set_pending(key)  # it stays pending if its former tags return
