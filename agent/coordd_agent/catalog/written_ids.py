"""Remembers which services and checks this agent has written to the catalog.

A read of the node's entry leaves out the services that the agent's token may not read. Anti-entropy
still has to remove them, which `node:write` allows, so it needs their ids. Recently removed ids are
kept too, because a restore can bring them back.

Only an agent whose reads are filtered saves the ids in its data directory.
"""

import asyncio
import logging
from pathlib import Path
from typing import NamedTuple

import msgspec

from coordd.errors import StorageError
from coordd.types import Index
from coordd_agent.catalog.diff import CatalogId
from coordd_agent.services.store import read_small, write_durably

log = logging.getLogger(__name__)

FILE = "written-ids.json"
MAX_REMOVED = 256
"""Each removed id may cost a write after a restore."""


class Lineage(NamedTuple):
    """Identifies a history of the catalog. A restore, a recovery or a new bootstrap begins another one."""

    cluster_id: str = ""
    restored_at: Index = 0


class _Saved(msgspec.Struct, frozen=True):
    lineage: Lineage = Lineage()
    present: tuple[CatalogId, ...] = ()
    removed: tuple[CatalogId, ...] = ()


class WrittenIds:
    def __init__(self, directory: Path | None = None) -> None:
        """Load the saved ids. Without a directory, nothing is saved."""
        self._path = directory / FILE if directory is not None else None
        self._saved = _load(self._path) if self._path is not None else _Saved()
        self._has_failed = False
        self.lineage = self._saved.lineage
        self.present = set(self._saved.present)
        """The ids that may be in the catalog of this lineage."""
        self._removed = self._saved.removed

    def update(self, present: set[CatalogId]) -> None:
        if present != self.present:
            earlier = (key for key in self._removed if key not in present)
            self._removed = (*earlier, *sorted(self.present - present))[-MAX_REMOVED:]
            self.present = present

    def begin_lineage(self, lineage: Lineage) -> None:
        """Assume that the removed ids are back in the catalog."""
        self.lineage = lineage
        self.update(self.present | set(self._removed))

    async def save(self) -> None:
        """Write the file if it lacks an id. An id too many only costs a needless removal after a
        restart. An error is logged, and the next call tries again."""
        if self._path is None or (self.lineage == self._saved.lineage and self.present <= set(self._saved.present)):
            return
        content = _Saved(self.lineage, tuple(sorted(self.present)), self._removed)
        try:
            await asyncio.to_thread(write_durably, self._path, msgspec.json.encode(content))
        except StorageError as error:
            if not self._has_failed:
                log.warning("not saved: %s", error)
            self._has_failed = True
        else:
            self._saved, self._has_failed = content, False


def _load(path: Path) -> _Saved:
    try:
        content = read_small(path)
        return msgspec.json.decode(content, type=_Saved) if content else _Saved()
    except (StorageError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        log.warning("%s is not used: %s", path, error)
        return _Saved()
