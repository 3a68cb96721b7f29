"""A JSON file in the data directory that anti-entropy can do without, so its errors are only logged."""

import asyncio
import logging
from pathlib import Path

import msgspec

from coordd.errors import StorageError
from coordd_agent.services.store import read_small, write_durably

log = logging.getLogger(__name__)


class StateFile[T]:
    def __init__(self, directory: Path | None, name: str, empty: T) -> None:
        """Load the file. `empty` stands for a missing or damaged one. Without a directory, nothing is saved."""
        self._path = directory / name if directory is not None else None
        self.content = _load(self._path, empty) if self._path is not None else empty
        """The content on disk."""
        self._has_failed = False
        self._writing = asyncio.Lock()

    async def save(self, content: T) -> None:
        """Write the file if its content differs. After an error, the next call tries again."""
        async with self._writing:
            if self._path is None or content == self.content:
                return
            try:
                await asyncio.to_thread(write_durably, self._path, msgspec.json.encode(content))
            except StorageError as error:
                if not self._has_failed:
                    log.warning("not saved: %s", error)
                self._has_failed = True
            else:
                self.content, self._has_failed = content, False


def _load[T](path: Path, empty: T) -> T:
    try:
        content = read_small(path)
        return msgspec.json.decode(content, type=type(empty)) if content else empty
    except (StorageError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        log.warning("%s is not used: %s", path, error)
        return empty
