"""The high-water mark: a small file that records how far the log may have been acknowledged.

SQLite silently treats corruption in its write-ahead log as the end of that log, so acked entries
could vanish unnoticed. The mark detects this. With entries up to 100 acked:

1. A transaction stores entry 101 in raft.db.
2. The mark is raised to 101 and synced. Only then may the entry be acked.
3. After a crash raft.db ends at 90. The mark says 101, so the server knows it has lost entries.

The mark is lowered before the log is truncated. Writes acked since the last update of the mark are
in the journal whose id the mark holds (`journal.py`).

The file has two 512-byte slots, at offsets 0 and 4096. They are written alternately, so a torn
write leaves one intact. Each slot holds a sequence number (the higher one wins), the mark, and a
CRC-32C of both. A slot that names a journal has a different magic, so that versions of coordd
without journal support treat it as corrupt and reject the directory.
"""

import os
import struct
from pathlib import Path

import msgspec
from crc32c import crc32c

from coordd.errors import StorageError, invariant
from coordd.storage.failures import storing, sync_file
from coordd.storage.files import write_durably
from coordd.types import Index, ServerId, Term

_MAGIC = b"coordHW2"
_MAGIC_WITH_JOURNAL = b"coordHW3"
_HEAD = struct.Struct(">8sQQQIQQ?H")
_END = struct.Struct(">QI")
"""The number of the journal, or 0 for none, and the checksum."""
_CRC = struct.Struct(">I")
_SLOT_BYTES = 512
_SLOT_DISTANCE = 4096
_MAX_VOTE_BYTES = _SLOT_BYTES - _HEAD.size - _END.size


class Mark(msgspec.Struct, frozen=True):
    """What a server may have acked: its last entry, the chain at that entry, and its term and
    vote."""

    last: Index = 0
    last_term: Term = 0
    """Term of the entry at `last`, to compare a log that ends elsewhere: see `Recovered.forgot`."""
    chain: int = 0
    term: Term = 0
    vote: ServerId | None = None
    boot: int = 0
    refilling: bool = False
    """Whether a resync is in progress: the log was found to end before `last`, and a leader is
    resending the entries. Meanwhile `chain` is meaningless."""
    journal: int = 0
    """Id of the journal that holds the writes acked since this mark (`journal.py`), or 0."""


def read_mark(path: Path) -> Mark | None:
    """Return the mark in a file, or None if the file is missing or has no valid slot."""
    try:
        with storing(path):
            content = path.read_bytes()[: _SLOT_DISTANCE + _SLOT_BYTES]
    except StorageError as error:
        if isinstance(error.__cause__, FileNotFoundError):
            return None
        raise
    newest = _newest(content)
    return newest[1] if newest else None


def read_certain_mark(path: Path) -> Mark | None:
    """Return the mark, or None if it may be stale because the other slot is corrupt.

    An empty second slot is valid only with the very first mark. Otherwise the disk must have lost
    it.
    """
    if read_mark(path) is None:
        return None
    with storing(path):
        content = path.read_bytes()[: _SLOT_DISTANCE + _SLOT_BYTES]
    slots = [unpacked for start in (0, _SLOT_DISTANCE) if (unpacked := _unpack(content[start : start + _SLOT_BYTES]))]
    sequence, mark = max(slots, key=lambda slot: slot[0])
    intact = len(slots) == 2 or (sequence == 0 and not any(content[_SLOT_DISTANCE:]))
    return mark if intact else None


class HighWater:
    """The open file. `mark` is its present content. Only one thread may use it."""

    def __init__(self, path: Path) -> None:
        """Open an existing file. Raises: StorageError, including when no slot is valid."""
        self.path = path
        self.syncs = 0
        with storing(path):
            self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            newest = _newest(os.pread(self._descriptor, _SLOT_DISTANCE + _SLOT_BYTES, 0))
        if newest is None:
            os.close(self._descriptor)
            raise StorageError(f"{path} holds no valid mark")
        self._sequence, self.mark = newest

    @staticmethod
    def create(path: Path, mark: Mark) -> None:
        """Create the file durably, with a first mark."""
        write_durably(path, _pack(0, mark).ljust(_SLOT_DISTANCE + _SLOT_BYTES, b"\0"))

    def write(self, mark: Mark) -> None:
        """Replace the mark durably. Raises: DiskFullError (the old mark is kept), StorageError (the
        process must exit)."""
        slot = _pack(self._sequence + 1, mark)
        with storing(self.path):
            written = os.pwrite(self._descriptor, slot, (self._sequence + 1) % 2 * _SLOT_DISTANCE)
        if written != len(slot):
            raise StorageError(f"{self.path} can't be written: check the disk, then restart")
        sync_file(self._descriptor, self.path)
        self.syncs += 1
        self._sequence += 1
        self.mark = mark

    def begin_resync(self, last_term: Term) -> None:
        """Record in memory that the log lacks acked entries of terms up to `last_term`. `write`
        persists it."""
        self.mark = msgspec.structs.replace(self.mark, refilling=True, last_term=last_term)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _pack(sequence: int, mark: Mark) -> bytes:
    vote = (mark.vote or "").encode()
    invariant(len(vote) <= _MAX_VOTE_BYTES, "a server's identity is longer than a high-water slot", vote=vote)
    numbers = (mark.last, mark.last_term, mark.chain, mark.term, mark.boot, mark.refilling)
    head = _HEAD.pack(_MAGIC_WITH_JOURNAL if mark.journal else _MAGIC, sequence, *numbers, len(vote))
    body = (head + vote).ljust(_SLOT_BYTES - _END.size, b"\0") + mark.journal.to_bytes(8, "big")
    return body + _CRC.pack(crc32c(body))


def _newest(content: bytes) -> tuple[int, Mark] | None:
    slots = [_unpack(content[start : start + _SLOT_BYTES]) for start in (0, _SLOT_DISTANCE)]
    return max((slot for slot in slots if slot), key=lambda slot: slot[0], default=None)


def _unpack(slot: bytes) -> tuple[int, Mark] | None:
    if len(slot) != _SLOT_BYTES or _CRC.pack(crc32c(slot[: -_CRC.size])) != slot[-_CRC.size :]:
        return None
    magic, sequence, last, last_term, chain, term, boot, refilling, length = _HEAD.unpack_from(slot)
    if magic not in (_MAGIC, _MAGIC_WITH_JOURNAL):
        return None
    vote = slot[_HEAD.size : _HEAD.size + length].decode()
    journal, _ = _END.unpack_from(slot, _SLOT_BYTES - _END.size)
    return sequence, Mark(last, last_term, chain, term, ServerId(vote) if vote else None, boot, refilling, journal)
