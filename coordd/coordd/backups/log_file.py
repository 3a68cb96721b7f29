"""Store the log that follows a backup: `NAME.log` next to `NAME.snap` holds the committed entries
after the backup. Together they give the state after each entry (`point_in_time.py`).

`coordctl backup follow` writes the file. It requests the entries after its last one from the
leader, and syncs each batch before it requests the next.

- **A new backup** gets its own log. The previous log continues until it reaches the new backup's
  index, and its later entries are copied, because the servers may have compacted their log while
  the backup was written.
- **A gap** is detected by the leader: its log was compacted beyond the follower's last entry, or
  the cluster was bootstrapped again. The follower then makes a new backup, and starts its log
  there.
- **Times** from users are wall-clock times, and replicated time may be hours behind
  (`server/leader/state_time.py`). Each batch records that *lag*. `dating.py` derives the time of
  each entry.
- **Completeness.** A log that ends says nothing about the time after its last entry: the cluster may
  have been idle, or the follower stopped. So `NAME.complete` records when a leader last confirmed that
  there is no later entry. It is a file of its own, which earlier versions ignore.
- **A damaged file** is refused. Each record has a checksum chained to the previous record, and
  another one for its length. Only the last record may be incomplete, after a crash; it is fetched
  again.

The file is a sequence of records: a `Start`, then any number of `_Batch`.
"""

import os
import struct
import zlib
from collections.abc import Iterator, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import IO, Annotated, NamedTuple, TypeAlias

import msgspec

from coordd import limits
from coordd.backups.dating import Batch, Dating
from coordd.errors import InvalidError
from coordd.messages.entry import COMMAND, COMMAND_BEGIN, UNREADABLE
from coordd.processes.files import replacing, sync_directory
from coordd.state.schema import ClockRow
from coordd.types import Index, Term

_FORMAT = "coordd-log-1"
_HEAD = struct.Struct(">II16s")
"""Length of a record, the checksum of these four bytes, and the checksum of this record and all
before it."""
_MARK = struct.Struct(">QQ")
"""The content of `NAME.complete`, before its CRC-32: the last index, and the time."""
_LENGTH_BYTES = 4

_encode = msgspec.msgpack.Encoder().encode
Entries: TypeAlias = Sequence[tuple[Term, bytes]]


class Start(msgspec.Struct, frozen=True):
    """The position of the backup. The first entry of the log has the next index."""

    index: Index
    term: Term
    cluster: str
    """The cluster's id; "" if no server has reported it yet."""
    format: str = _FORMAT


class _Batch(msgspec.Struct, frozen=True, array_like=True):
    lag: int
    entries: Annotated[tuple[tuple[Term, bytes], ...], msgspec.Meta(min_length=1)]


class LoggedEntry(NamedTuple):
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used here
    term: Term
    entry: bytes
    time: int
    """Nanoseconds since 1970 by the leader's clock; 0 unless the entry is a command."""


class Extent(NamedTuple):
    """How far the intact part of a log reaches."""

    start: Start | None = None
    """None if the log is missing, or lacks its first record."""
    last_index: Index = 0
    last_time: int = 0
    """The time of the last command, or 0 without one."""
    mark: tuple[Index, int] = (0, 0)
    """The index and time in `NAME.complete`. In a copy, that index may be ahead of the log."""
    is_truncated: bool = False
    """Whether the last record is incomplete."""
    error: str = ""
    """Why the rest of the log can't be read."""


_start = msgspec.msgpack.Decoder(Start).decode
_batch = msgspec.msgpack.Decoder(_Batch).decode


def log_of(backup: Path, group: str = "") -> Path:
    """Return the path of the root cluster's log for a backup, or of a group's log."""
    return backup.with_name(f"{backup.stem}@{group}.log") if group else backup.with_suffix(".log")


def mark_of(log: Path) -> Path:
    """Return the path of the file that records until when a log is complete."""
    return log.with_suffix(".complete")


def complete_until(log: Path, last: Index) -> int:
    """Return the time before which nothing was written after the log's last entry, or 0 if that is
    unknown. Raises: OSError."""
    index, time = _read_mark(log)
    return time if index <= last else 0


def _read_mark(log: Path) -> tuple[Index, int]:
    try:
        with mark_of(log).open("rb") as file:
            content = file.read(_MARK.size + _LENGTH_BYTES + 1)
    except FileNotFoundError:
        return 0, 0
    index, time = _MARK.unpack(content[: _MARK.size].ljust(_MARK.size))
    return (index, time) if content == _encode_mark(index, time) else (0, 0)


def _encode_mark(index: Index, time: int) -> bytes:
    mark = _MARK.pack(index, time)
    return mark + zlib.crc32(mark).to_bytes(_LENGTH_BYTES)


def cluster_in(path: Path) -> str:
    """Return the id of the cluster to which a log belongs, or "" if that is unknown."""
    try:
        with path.open("rb") as file:
            return next((_decode_start(record, path).cluster for record, _ in _records(file, path)), "")
    except InvalidError, OSError:
        return ""


class BackupLog:
    """An open log to which entries are appended. Only one writer at a time may use a file."""

    def __init__(self, path: Path, start: Start) -> None:
        """Continue the file, or create it. Raises: InvalidError if it is damaged or does not fit
        `start`; OSError."""
        self.path, self._base = path, start.index
        self._file = os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+b")
        try:
            self._resume(start)
            sync_directory(path.parent)
        except BaseException:
            self._file.close()
            raise

    def _resume(self, start: Start) -> None:
        self.index, self.term, self.cluster = start.index, start.term, start.cluster
        self._chain, end = b"", 0
        for number, (record, chain) in enumerate(_records(self._file, self.path)):
            if number:
                entries = _decode_batch(record, self.path).entries
                self.index, self.term = self.index + len(entries), entries[-1][0]
            else:
                stored = _decode_start(record, self.path)
                if (stored.index, stored.term) != (start.index, start.term):
                    raise InvalidError(f"{self.path} does not belong to the backup beside it")
                self.cluster = stored.cluster
            self._chain, end = chain, self._file.tell()
        self._file.seek(end)
        self._file.truncate()
        if not end:
            self._write(_encode(start))

    def append(self, entries: Entries, lag: int) -> None:
        """Append entries durably. `lag` is how far replicated time is behind the leader's clock.
        Raises: OSError."""
        self._write(_encode(_Batch(lag, tuple(entries))))
        self.index, self.term = self.index + len(entries), entries[-1][0]

    def mark_complete(self, time: int) -> None:
        """Record that no entry followed the last one before `time`. A time of 0 only creates the record.
        It is not synced: after a crash an earlier record is still true. Raises: OSError."""
        descriptor = os.open(mark_of(self.path), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if time:
                os.pwrite(descriptor, _encode_mark(self.index, time), 0)
        finally:
            os.close(descriptor)

    def covers(self, start: Start) -> bool:
        """Return whether a log that begins at `start` can continue this one without a gap."""
        return self._base <= start.index <= self.index

    def hand_over(self, path: Path, start: Start) -> BackupLog:
        """Begin the log of a newer backup with the entries that this log has after it, and close
        this log. Raises: InvalidError, also if this log does not cover that backup's index; OSError."""
        if not self.covers(start):
            raise InvalidError(
                f"{self.path} has entries {self._base + 1} to {self.index}, but {path} begins after {start.index}"
            )
        temporary = path.with_name(f".{path.name}")
        temporary.unlink(missing_ok=True)
        newer = BackupLog(temporary, start)
        try:
            with replacing(path, temporary):
                self._file.seek(0)
                for first, batch in _batches(self._file, self.path):
                    if later := batch.entries[max(0, start.index + 1 - first) :]:
                        newer.append(later, batch.lag)
                newer.path = path
                newer.mark_complete(complete_until(self.path, self.index))
            sync_directory(path.parent)
        except BaseException:
            newer.close()
            raise
        if not os.path.lexists(self.path):  # retention has removed it, and `mark_complete` may have run since
            mark_of(self.path).unlink(missing_ok=True)
        self.close()
        return newer

    def close(self) -> None:
        self._file.close()

    def _write(self, record: bytes) -> None:
        self._chain = _chained(self._chain, record)
        length = len(record).to_bytes(_LENGTH_BYTES)
        self._file.write(_HEAD.pack(len(record), zlib.crc32(length), self._chain) + record)
        self._file.flush()
        os.fsync(self._file.fileno())


def read_entries(path: Path, clock: ClockRow | None = None) -> Iterator[LoggedEntry]:
    """Yield all entries of a file in order. Without `clock`, the lag at the backup, times before the
    first `NoteLeader` are less exact. Raises: InvalidError where it is damaged; OSError."""
    with path.open("rb") as file:
        yield from _entries(file, path, clock)


def first_entry(path: Path) -> LoggedEntry | None:
    """Return the first entry of a log, or None if the log is missing, empty or damaged."""
    try:
        return next(read_entries(path), None)
    except InvalidError, OSError:
        return None


def extent_of(path: Path) -> Extent:
    """Read a whole log, which may be missing, damaged or growing."""
    start, index, time, mark, error = None, 0, 0, (0, 0), ""
    size = end = 0
    try:
        mark = _read_mark(path)  # first, or a running follower would move it ahead of the log
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            if start := next((_decode_start(record, path) for record, _ in _records(file, path)), None):
                index, end = start.index, file.tell()
            file.seek(0)
            dating = Dating(None)
            for first, batch, following, offset in _with_following(file, path):
                time = next(filter(None, reversed(dating.times(batch, following))), time)
                index, end = first + len(batch.entries) - 1, offset
    except FileNotFoundError:
        pass
    except InvalidError as invalid:
        error = invalid.text
    except OSError as failure:
        error = f"{path} can't be read ({failure.strerror})"
    return Extent(start, index, time, mark, end < size, error)


def _entries(file: IO[bytes], path: Path, clock: ClockRow | None) -> Iterator[LoggedEntry]:
    dating = Dating(clock)
    for first, batch, following, _ in _with_following(file, path):
        for position, time in enumerate(dating.times(batch, following)):
            yield LoggedEntry(first + position, *batch.entries[position], time)


def _with_following(file: IO[bytes], path: Path) -> Iterator[tuple[Index, Batch, Batch | None, int]]:
    """Yield each batch's first index, the batch, the next batch, and the offset between the two.
    Damage is raised only after the last intact batch."""
    batches = ((first, Batch(batch.lag, batch.entries), file.tell()) for first, batch in _batches(file, path))
    upcoming = next(batches, None)
    while upcoming:
        first, batch, offset = upcoming
        try:
            upcoming = next(batches, None)
        except InvalidError, OSError:
            yield first, batch, None, offset
            raise
        yield first, batch, upcoming[1] if upcoming else None, offset


def _batches(file: IO[bytes], path: Path) -> Iterator[tuple[Index, _Batch]]:
    """Yield each batch with the index of its first entry."""
    index = 0
    for number, (record, _) in enumerate(_records(file, path)):
        if number:
            batch = _decode_batch(record, path)
            yield index + 1, batch
            index += len(batch.entries)
        else:
            index = _decode_start(record, path).index


def _records(file: IO[bytes], path: Path) -> Iterator[tuple[bytes, bytes]]:
    """Yield each record with its chained checksum, leaving the file positioned after the record."""
    chain = b""
    while len(head := file.read(_HEAD.size)) == _HEAD.size:
        length, check, expected = _HEAD.unpack(head)
        if zlib.crc32(head[:_LENGTH_BYTES]) != check:
            raise InvalidError(f"{path} is damaged")
        if length > limits.BACKUP_LOG_RECORD.size:
            raise InvalidError(f"{path} is damaged: {limits.BACKUP_LOG_RECORD.too_large}")
        record = file.read(length)
        if len(record) < length:
            return
        chain = _chained(chain, record)
        if chain != expected:
            raise InvalidError(f"{path} is damaged")
        yield record, chain


def _chained(before: bytes, record: bytes) -> bytes:
    return blake2b(before + record, digest_size=16).digest()


def _decode_batch(record: bytes, path: Path) -> _Batch:
    try:
        batch = _batch(record)
    except UNREADABLE as error:
        raise InvalidError(f"{path} is damaged") from error
    if not all(entry and (entry[0] != COMMAND or len(entry) >= COMMAND_BEGIN) for _, entry in batch.entries):
        raise InvalidError(f"{path} is damaged")
    return batch


def _decode_start(record: bytes, path: Path) -> Start:
    try:
        start = _start(record)
    except UNREADABLE as error:
        raise InvalidError(f"{path} is not a backup log") from error
    if start.format != _FORMAT:
        raise InvalidError(f"{path} was written by a later version of coordd")
    return start
