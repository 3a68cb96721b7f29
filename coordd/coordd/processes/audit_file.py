"""The audit log of a server or agent: JSON lines, appended by a background thread. Writing never
blocks or crashes the program.

The file is rotated by size: `audit.log`, `audit.log.1`, … For a symlink, the target is rotated. A
device or pipe is never rotated, and a bind-mounted file is copied and then truncated. If another
program moves the file away, a new file is created.

Lines are dropped if the disk is full or the writer falls behind. The next line written reports how
many. There is no fsync, so a power failure may lose the last few seconds.
"""

import atexit
import errno
import os
import shutil
import stat
import threading
from collections import deque
from collections.abc import Callable
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec

from coordd.errors import ConfigError
from coordd.processes.file_access import exists, is_replaceable
from coordd.processes.files import copy_acl
from coordd.settings.config import setting, table

_MIB = 1024 * 1024
MAX_WAITING_BYTES = 4 * 1024 * 1024
MAX_WAITING_CHANGE_BYTES = 32 * 1024 * 1024
"""Lines of changes are queued up to this size, so that denials and reads can't displace them."""
RETRY_S = 1.0
"""Interval between attempts to write the count of dropped lines while no new line arrives."""
_CLOSE_S = 2.0

_encode = msgspec.json.Encoder().encode
_opened: list[AuditFile] = []


@table
class AuditSettings:
    """[audit]: who changed what, and who was denied what, as JSON lines."""

    file: Path | None = setting(
        "path of the audit log; disabled if unset; on a full disk lines are dropped, and their count is logged",
        default=None,
    )
    reads: bool = setting("also log successful reads", default=False)
    max_mib: int = setting("size at which the file is rotated", default=64, unit="MiB", minimum=1, maximum=65_536)
    files: int = setting("number of rotated files to keep", default=8, unit="files", minimum=0, maximum=1_000)


def json_line(fields: dict[str, Any]) -> bytes:
    """Encode these fields and the current time as one JSON line."""
    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return _encode({"time": now, **fields}) + b"\n"


def open_audit(settings: AuditSettings) -> AuditFile | None:
    """Open the audit log, or return None if it is off. It is closed at exit. Raises: ConfigError."""
    if settings.file is None:
        return None
    file = AuditFile(settings.file, settings.max_mib * _MIB, settings.files)
    _opened.append(file)
    return file


@atexit.register
def close_all() -> None:
    """Close the files of `open_audit`. A program that ends with `os._exit` must call this."""
    while _opened:
        _opened.pop().close()


def require_writable(settings: AuditSettings) -> None:
    """Check that `open_audit` would succeed, without creating the file. Raises: ConfigError."""
    if settings.file is None:
        return
    target = settings.file
    try:
        problem = "is a directory" if stat.S_ISDIR(target.stat().st_mode) else ""
    except FileNotFoundError:
        target = target.resolve().parent if os.path.islink(target) else target.parent
        problem = "" if exists(target) else "does not exist"
    except OSError as error:
        raise ConfigError(f"audit.file {target} can't be written: {error.strerror}") from error
    if not problem and not os.access(target, os.W_OK):
        problem = "is not writable"
    if problem:
        raise ConfigError(f"audit.file {settings.file} can't be written: {target} {problem}")


class AuditFile:
    def __init__(self, path: Path, max_bytes: int, files: int) -> None:
        """Open the file and start the thread. `files` old files are kept. Raises: ConfigError."""
        self._path, self._max_bytes, self._files = path, max_bytes, files
        self._changed = threading.Condition()
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = self._lost = 0
        self._rotate_at = max_bytes
        self._closed = False
        self.before_close: Callable[[], None] = lambda: None
        """Writes the lines of requests that are still pending."""
        try:
            self._descriptor = self._open()
        except OSError as error:
            raise ConfigError(f"audit.file {path} can't be written: {error.strerror}") from error
        self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
        self._thread.start()

    def write(self, line: bytes) -> None:
        self._enqueue(line, MAX_WAITING_BYTES)

    def write_change(self, line: bytes) -> None:
        """Write the line of a request that may have changed something."""
        self._enqueue(line, MAX_WAITING_CHANGE_BYTES)

    def _enqueue(self, line: bytes, max_bytes: int) -> None:
        with self._changed:
            if self._waiting_bytes + len(line) > max_bytes:
                self._lost += 1
            else:
                self._waiting.append(line)
                self._waiting_bytes += len(line)
            self._changed.notify()

    def close(self) -> None:
        """Write the waiting lines, if possible, and close the file."""
        self.before_close()
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._thread.join(_CLOSE_S)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._waiting or self._closed, RETRY_S if self._lost else None)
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
        """Append all of these lines or none, and return whether they were written."""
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
        """Start a new file if the current one would grow too large or was moved. Raises:
        OSError."""
        status = os.fstat(self._descriptor)
        if exists(self._path) and os.stat(self._path).st_ino == status.st_ino:
            if not status.st_size or status.st_size + size <= self._rotate_at or not is_replaceable(self._path):
                return
            file = self._path.resolve()
            rotated = file.with_name(f".{file.name}.old")
            try:
                self._move(file, rotated)
            except OSError:  # keep using this file, and don't retry on every line
                self._rotate_at = status.st_size + self._max_bytes
                return
            self._rotate_at = self._max_bytes
            self._shift_rotated(file, rotated)
        fresh = self._open()
        os.close(self._descriptor)
        self._descriptor = fresh

    def _move(self, file: Path, target: Path) -> None:
        """Move the file's content to `target`. Raises: OSError, in which case nothing has
        changed."""
        try:
            os.replace(file, target)
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            if self._files:
                try:
                    target.touch(0o600)
                    copy_acl(file, target)
                    shutil.copy(file, target)
                except OSError:
                    target.unlink(missing_ok=True)
                    raise
            os.ftruncate(self._descriptor, 0)

    def _shift_rotated(self, file: Path, newest: Path) -> None:
        """Renumber the rotated files so that `newest` is .1, and drop the oldest. Raises:
        OSError."""
        names = [newest, *(file.with_name(f"{file.name}.{number}") for number in range(1, self._files + 1))]
        for newer, older in reversed(list(pairwise(names))):
            if exists(newer):
                os.replace(newer, older)
        newest.unlink(missing_ok=True)

    def _open(self) -> int:
        """Open the file. A pipe must already have a reader, because this does not wait for one."""
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NONBLOCK
        descriptor = os.open(self._path, flags, 0o600)
        os.set_blocking(descriptor, True)
        return descriptor
