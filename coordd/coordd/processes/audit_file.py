"""Writes the audit log of a server or agent: JSON lines, appended to a file by a thread of its own.
It never blocks or ends the program.

The file is rotated by size: `audit.log`, `audit.log.1`, … A link stays a link, and the files that
it leads to are rotated. A device or pipe is written to for ever, and a mounted file is copied and
then emptied. If somebody else has moved the file away, a new one is begun.

If the disk is full, or lines come faster than they can be written, lines are lost. The next line
that can be written tells how many. Nothing is synced, so the last seconds may be missing after a
power failure.
"""

import atexit
import errno
import os
import shutil
import stat
import threading
from collections import deque
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec

from coordd.errors import ConfigError
from coordd.processes.file_access import exists, is_replaceable
from coordd.settings.config import setting, table

_MIB = 1024 * 1024
MAX_WAITING_BYTES = 4 * 1024 * 1024
RETRY_SECONDS = 1.0
"""Pause between two attempts to write the number of lost lines, if no other line comes."""
_CLOSE_SECONDS = 2.0

_encode = msgspec.json.Encoder().encode


@table
class AuditSettings:
    """[audit]: who changed what, and who was denied what, as JSON lines."""

    file: Path | None = setting(
        "where the lines go; off if left out; on a full disk lines are lost, and their number is the next line",
        default=None,
    )
    reads: bool = setting("write down reads that were answered, too", default=False)
    max_mib: int = setting("size at which a new file is begun", default=64, unit="MiB", minimum=1, maximum=65_536)
    files: int = setting("old files that are kept", default=8, unit="files", minimum=0, maximum=1_000)


def json_line(fields: dict[str, Any]) -> bytes:
    """Return a line with these fields and the present time."""
    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return _encode({"time": now, **fields}) + b"\n"


def open_audit(settings: AuditSettings) -> "AuditFile | None":
    """Open the audit log, or return None if it is off. It is closed at exit. Raises: ConfigError."""
    if settings.file is None:
        return None
    file = AuditFile(settings.file, settings.max_mib * _MIB, settings.files)
    atexit.register(file.close)
    return file


def require_writable(settings: AuditSettings) -> None:
    """Check that `open_audit` would succeed, without creating the file. Raises: ConfigError."""
    if settings.file is None:
        return
    there = settings.file
    try:
        fault = "is a folder" if stat.S_ISDIR(there.stat().st_mode) else ""
    except FileNotFoundError:
        there = there.resolve().parent if os.path.islink(there) else there.parent
        fault = "" if exists(there) else "does not exist"
    except OSError as error:
        raise ConfigError(f"audit.file {there} can't be written: {error.strerror}") from error
    if not fault and not os.access(there, os.W_OK):
        fault = "may not be written to"
    if fault:
        raise ConfigError(f"audit.file {settings.file} can't be written: {there} {fault}")


class AuditFile:
    def __init__(self, path: Path, max_bytes: int, files: int) -> None:
        """Open the file and start the thread. `files` old files are kept. Raises: ConfigError."""
        self._path, self._max_bytes, self._files = path, max_bytes, files
        self._changed = threading.Condition()
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = self._lost = 0
        self._rotate_at = max_bytes
        self._closed = False
        try:
            self._descriptor = self._open()
        except OSError as error:
            raise ConfigError(f"audit.file {path} can't be written: {error.strerror}") from error
        self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
        self._thread.start()

    def write(self, line: bytes) -> None:
        with self._changed:
            if self._waiting_bytes + len(line) > MAX_WAITING_BYTES:
                self._lost += 1
            else:
                self._waiting.append(line)
                self._waiting_bytes += len(line)
            self._changed.notify()

    def close(self) -> None:
        """Write the waiting lines, if possible, and close the file."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._thread.join(_CLOSE_SECONDS)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._waiting or self._closed, RETRY_SECONDS if self._lost else None)
                lines, lost = list(self._waiting), self._lost
                self._waiting.clear()
                self._waiting_bytes = 0
                closed = self._closed
            if lost and self._append(json_line({"lost_lines": lost})):
                self._count_lost(-lost)
                lost = 0
            if lines and (lost or not self._append(b"".join(lines))):
                self._count_lost(len(lines))
            if closed:
                os.close(self._descriptor)
                return

    def _count_lost(self, count: int) -> None:
        with self._changed:
            self._lost += count

    def _append(self, lines: bytes) -> bool:
        """Append all of these lines or none. Returns whether that worked."""
        try:
            self._rotate(len(lines))
            size = os.fstat(self._descriptor).st_size
            if os.write(self._descriptor, lines) == len(lines):
                return True
            os.ftruncate(self._descriptor, size)
        except OSError:
            pass
        return False

    def _rotate(self, size: int) -> None:
        """Begin a new file if this one would become too large, or was moved away. Raises: OSError."""
        status = os.fstat(self._descriptor)
        if exists(self._path) and os.stat(self._path).st_ino == status.st_ino:
            if not status.st_size or status.st_size + size <= self._rotate_at or not is_replaceable(self._path):
                return
            file = self._path.resolve()
            aside = file.with_name(f".{file.name}.old")
            try:
                self._move(file, aside)
            except OSError:  # go on with this file, and don't try again at every line
                self._rotate_at = status.st_size + self._max_bytes
                return
            self._rotate_at = self._max_bytes
            self._number(file, aside)
        fresh = self._open()
        os.close(self._descriptor)
        self._descriptor = fresh

    def _move(self, file: Path, aside: Path) -> None:
        """Move the content of the file to `aside`. Raises: OSError. Nothing has changed then."""
        try:
            os.replace(file, aside)
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            if self._files:
                try:
                    shutil.copy(file, aside)
                except OSError:
                    aside.unlink(missing_ok=True)
                    raise
            os.ftruncate(self._descriptor, 0)

    def _number(self, file: Path, newest: Path) -> None:
        """Make `newest` the first of the old files, and delete the last one. Raises: OSError."""
        names = [newest, *(file.with_name(f"{file.name}.{number}") for number in range(1, self._files + 1))]
        for newer, older in reversed(list(pairwise(names))):
            if exists(newer):
                os.replace(newer, older)
        newest.unlink(missing_ok=True)

    def _open(self) -> int:
        """Open the file. A pipe must have a reader already, because this does not wait for one."""
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NONBLOCK
        descriptor = os.open(self._path, flags, 0o600)
        os.set_blocking(descriptor, True)
        return descriptor
