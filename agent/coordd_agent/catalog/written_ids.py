"""Remembers which services and checks this agent has written to the catalog.

A read of the node's entry leaves out the services that the agent's token may not read. Anti-entropy
still has to remove them, which `node:write` allows, so it needs their ids. Recently removed ids are
kept too, because a restore can bring them back.

Only an agent whose reads are filtered saves the ids in its data directory.
"""

from pathlib import Path
from typing import NamedTuple

import msgspec

from coordd.types import Index
from coordd_agent.catalog.diff import CatalogId
from coordd_agent.catalog.state_file import StateFile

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
        self._file = StateFile(directory, FILE, _Saved())
        self.lineage = self._file.content.lineage
        self.present = set(self._file.content.present)
        """The ids that may be in the catalog of this lineage."""
        self._removed = self._file.content.removed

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
        saved = self._file.content
        if self.lineage != saved.lineage or not self.present <= set(saved.present):
            await self._file.save(_Saved(self.lineage, tuple(sorted(self.present)), self._removed))
