"""The journal: a preallocated file in front of raft.db that makes a write durable with one sync.

A SQLite transaction costs two syncs: one for its write-ahead log, and one for the high-water mark.
So each batch of writes first becomes one journal record, with the entries and the hard state.
`JournaledLog` later flushes many records to raft.db at once and starts a new journal.

Each record is written twice, once to each half of the file, and is acked after one fdatasync.
Records are consecutive and block-aligned. Each carries its sequence number and the journal's id, so
that records of an earlier journal in the same file are ignored. The id is random, so no client
value can be mistaken for a record. Both slots of the mark name the journal before its first record
is written.

The second copy costs 4 % of a single client's write rate, but can't be deferred until after the
ack. The newest record would then exist only once. If its block were corrupted, it would look like a
torn, unacked record, and no later record would reveal the loss.

How acked entries survive each failure, or how their loss is detected:

- *Crash, torn write*: a record is acked once both copies are synced, and its blocks are not
  rewritten until the next journal starts. A torn record was never acked, so it may be kept or
  dropped.
- *One flipped bit, one lost block*: the other copy is used. If both copies are lost but a later
  record is readable, that record shows what was acked, and the log is treated as having lost
  entries (`Recovered.forgot`).
- *A corrupt slot of the mark*: the other slot names the same journal.
- *A corrupt raft.db or WAL*: records are replayed only into a log that reaches the mark. Any other
  log is treated as having lost entries.
- *Crash during a flush to raft.db*: the mark still names this journal, and replay is idempotent.
- *A full disk*: the blocks are preallocated. File systems that need new blocks anyway fail before
  anything is acked.
- *A failed write or sync*: the process exits (rule 8). The next boot syncs the file and rereads it
  from disk.
- *The file is missing or has the wrong size*: the mark names a journal, so the directory is
  rejected.
"""

import os
import struct
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
from crc32c import crc32c

from coordd.errors import DamagedError
from coordd.processes.file_access import exists
from coordd.storage.failures import RESTORE, from_os_error, storing, sync_file
from coordd.storage.files import write_durably
from coordd.storage.high_water import Mark
from coordd.types import HardState, Index, LogSlice, Term

JOURNAL = "journal"
COPY_BYTES = 1024 * 1024
"""Half of the file. Both copies of a record have the same offset within their half."""
_BLOCK_BYTES = 4096
"""The unit that a power failure may corrupt, so no two records share a block."""
_MAGIC = b"coordJN1"
_HEAD = struct.Struct(">8sQII")
"""Magic, journal id, and the record's sequence number and size. A CRC-32C of header and content
follows."""
_CRC = struct.Struct(">I")
_HEAD_BYTES = _HEAD.size + _CRC.size


class Record(msgspec.Struct, frozen=True, array_like=True):
    """One batch of writes."""

    last: Index
    """The last index of the log after this batch."""
    last_term: Term
    """Term of the entry at `last`."""
    hard_state: HardState
    slice: LogSlice | None
    """The new entries, which replace all from their first index on. None if only the term, vote or
    commit index changed."""


class Records(msgspec.Struct, frozen=True):
    """The readable content of a journal: all records before the first damaged one, and the newest
    readable one."""

    intact: list[Record]
    newest: Record | None

    @property
    def gap(self) -> bool:
        """Return whether acknowledged entries are lost: both copies of a record are damaged, and
        later records exist."""
        return self.newest is not None and (not self.intact or self.newest is not self.intact[-1])


class Journal:
    """The open file. Only one thread may use it."""

    def __init__(self, path: Path) -> None:
        """Open the file, or durably create it filled with zeros, since overwriting blocks is the
        cheapest write. Raises: StorageError."""
        self.path = path
        self.syncs = 0
        self._number = self._count = 0
        self.used = 0
        """Bytes that records take in each half."""
        self.is_clean = True
        """Whether no write was attempted since the journal started. A write that hit a full disk
        may have left one copy."""
        if not exists(path) or path.stat().st_size != 2 * COPY_BYTES:
            write_durably(path, bytes(2 * COPY_BYTES))
        with storing(path):
            self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        if sys.platform == "linux":
            # A file written or read in one piece is cached in large folios. The kernel walks a
            # whole folio for each record, which takes a third of a write's CPU time.
            with suppress(OSError):
                os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def begin(self, number: int) -> None:
        """Start an empty journal with this id. The mark must already name it."""
        self._number = number
        self.used = self._count = 0
        self.is_clean = True

    def stop(self) -> None:
        """Accept no records until the next `begin`, because the mark may already name another
        journal, or none."""
        self._number = 0

    def can_append(self, content: bytes) -> bool:
        """Return whether there is room for a record with this content."""
        return self._number != 0 and self.used + _HEAD_BYTES + len(content) <= COPY_BYTES

    def write(self, content: bytes) -> None:
        """Write an encoded `Record` and sync it. Raises: DiskFullError (the record is not written),
        StorageError (the process must exit)."""
        head = _HEAD.pack(_MAGIC, self._number, self._count, len(content))
        record = head + _CRC.pack(crc32c(content, crc32c(head))) + content
        size = _in_blocks(len(record))
        record = record.ljust(size, b"\0")
        self.is_clean = False
        try:
            for offset in (self.used, COPY_BYTES + self.used):
                written = os.pwrite(self._descriptor, record, offset)
                while written < size:  # a full disk may take a part first, and then report the error
                    written += os.pwrite(self._descriptor, record[written:], offset + written)
        except OSError as error:
            raise from_os_error(error, self.path) from error
        sync_file(self._descriptor, self.path)
        self.syncs += 1
        self._count += 1
        self.used += size

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def read_journal(path: Path, mark: Mark) -> Records:
    """Read the journal that the mark names. Raises: DamagedError, StorageError."""
    if not mark.journal:
        return Records([], None)
    with storing(path):
        content = path.read_bytes() if exists(path) else b""
    if len(content) != 2 * COPY_BYTES:
        raise DamagedError(
            f"{path} is {'damaged' if content else 'missing'}, and with it the writes acknowledged since entry"
            f" {mark.last}: {RESTORE}"
        )
    records: list[Record] = []
    offset = 0
    while (following := _record_at(content, offset, mark)) and following[0] == len(records):
        records.append(following[1])
        offset += following[2]
    later = [
        candidate
        for start in range(offset, COPY_BYTES, _BLOCK_BYTES)
        if (candidate := _record_at(content, start, mark))
    ]
    _, newest, _ = max(later, key=lambda candidate: candidate[0], default=(0, records[-1] if records else None, 0))
    return Records(records, newest)


def _record_at(content: bytes, offset: int, mark: Mark) -> tuple[int, Record, int] | None:
    """Return the sequence number, content and size of the record at this offset, or None if neither
    copy is valid."""
    for start in (offset, COPY_BYTES + offset):
        head = content[start : start + _HEAD.size]
        if len(head) < _HEAD.size:
            continue
        magic, journal, number, length = _HEAD.unpack(head)
        if (magic, journal) != (_MAGIC, mark.journal) or length > COPY_BYTES - offset - _HEAD_BYTES:
            continue
        first = start + _HEAD_BYTES
        record = content[first : first + length]
        if _CRC.pack(crc32c(record, crc32c(head))) == content[start + _HEAD.size : first]:
            return number, msgspec.msgpack.decode(record, type=Record), _in_blocks(_HEAD_BYTES + length)
    return None


def _in_blocks(size: int) -> int:
    return -(-size // _BLOCK_BYTES) * _BLOCK_BYTES
