"""A JSON file in the data directory that anti-entropy can do without, so errors are only logged, and waits are bounded."""

import asyncio
import logging
from functools import partial
from pathlib import Path

import msgspec

from coordd.errors import StorageError
from coordd_agent.services.store import read_small, write_durably

log = logging.getLogger(__name__)

_MAX_WAIT_S = 2.0
"""Changes of health wait for a write, and must still reach the catalog if the disk hangs."""


class StateFile[T]:
    def __init__(self, directory: Path | None, name: str, empty: T) -> None:
        """Load the file. `empty` stands for a missing or damaged one. Without a directory, nothing is saved."""
        self._path = directory / name if directory is not None else None
        self.content = _load(self._path, empty) if self._path is not None else empty
        """The content on disk."""
        self._has_failed = False
        self._saving = asyncio.Lock()
        self._write: asyncio.Future[None] | None = None

    async def save(self, content: T) -> None:
        """Write the file if its content differs. After an error or an overdue write, the next call tries again."""
        async with self._saving:
            if self._path is None or self._write is not None or content == self.content:
                return
            loop = asyncio.get_running_loop()
            self._write = loop.run_in_executor(None, write_durably, self._path, msgspec.json.encode(content))
            self._write.add_done_callback(partial(self._finish_write, content))
            await asyncio.wait([self._write], timeout=_MAX_WAIT_S)

    def _finish_write(self, content: T, write: asyncio.Future[None]) -> None:
        self._write = None
        try:
            write.result()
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
