"""Reads and writes the file of a backup: a gzipped tar of `meta.json`, `state.bin` and
`SHA256SUMS`, like Consul's snapshots.

`state.bin` holds the portions of `messages.archive`, each preceded by its length in four bytes.
Consul's tools can verify such a file and read its index, but only coordd understands its content.

A damaged file is noticed before anybody uses it: `read` verifies all of it against the checksums
inside. The checksum of the packed file itself follows at the end, as the comment of an empty gzip
member. It also covers bits of the packed data that have no meaning, because a disk that flips those
can't be trusted either.

**Groups.** Each cluster has an archive of its own. In a backup of a cluster with groups, those of
the groups follow behind the first one, and `Meta.groups` tells how long each is. `archive_of` takes
one of them out.
"""

import gzip
import hashlib
import io
import struct
import tarfile
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import IO, Any, NamedTuple

import msgspec

from coordd.errors import InvalidError, NotFoundError
from coordd.messages import levels
from coordd.messages.archive import ArchiveInfo, Portion
from coordd.messages.groups import Groups
from coordd.messages.timeline import BringPast
from coordd.state.backups.archived_rows import deletes_its_keys, past, require_readable

FORMAT = "coordd-1"
MAX_BYTES = 16 * 1024**3
"""Largest state in an archive. A small file may claim to hold a huge one."""
_META_BYTES = 64 * 1024
_PIECE = 1024 * 1024
_LENGTH = struct.Struct(">I")
_LEVEL = 1
"""Compression level of gzip. Level 6 would save a tenth, and take twice as long."""


class GroupArchive(msgspec.Struct, frozen=True, rename="pascal"):
    """What a backup holds of a group."""

    name: str
    cluster_id: str = msgspec.field(name="ClusterID")
    prefixes: tuple[str, ...]
    """The keys that lived there."""
    size: int = 0
    """Length of its archive, or 0 if the group could not be read."""


def groups_with_keys(found: Groups) -> tuple[GroupArchive, ...]:
    """Return the groups that have keys. Until the last ones have arrived, all are in the first
    cluster, too."""
    prefixes: dict[str, list[str]] = {}
    for home in found.homes:
        if home.cluster and home.prefix and home.stage:
            prefixes.setdefault(home.cluster, []).append(home.prefix)
    return tuple(
        GroupArchive(one.name, one.cluster_id, tuple(prefixes[one.name]))
        for one in found.groups
        if one.name in prefixes
    )


class Meta(msgspec.Struct, frozen=True, rename="pascal"):
    """The content of `meta.json`. Consul's tools read the first fields."""

    version: int = 1
    id: str = msgspec.field(name="ID", default="")
    index: int = 0
    term: int = 0
    size: int = 0
    """Size of `state.bin` in bytes."""
    format: str = ""
    cluster: str = ""
    time: int = 0
    """See `ArchiveInfo.time`."""
    feature_level: int = 0
    access_control: bool = False
    """Whether tokens, policies and roles are restored from this archive."""
    rows: dict[str, int] = {}
    """Number of rows of each table."""
    others: int = 0
    """How many bytes at the end of `state.bin` belong to tables that are not restored. Without
    these, entries of the log can't be applied (`point_in_time.py`)."""
    cluster_id: str = msgspec.field(name="ClusterID", default="")
    """Empty if an earlier version has made the file. Two clusters may share a name."""
    groups: tuple[GroupArchive, ...] = ()
    """The groups whose archives follow, in this order."""
    group_of: str = ""
    """The name of the first cluster, if this is the archive of a group."""

    @property
    def info(self) -> ArchiveInfo:
        """Return the description that a restore sends to the servers."""
        return ArchiveInfo(
            self.index, self.term, self.time, self.feature_level, self.access_control, self.cluster, self.cluster_id
        )


class ArchiveWriter:
    """Collects portions in a temporary file, and then writes the archive."""

    def __init__(self, spool: IO[bytes]) -> None:
        self._spool = spool
        self._rows: dict[str, int] = {}
        self._size = 0
        self._others = 0
        self.cluster_id = ""
        self.groups: tuple[GroupArchive, ...] = ()
        self.group_of = ""

    def add(self, chunk: bytes, *, other: bool = False) -> None:
        """Add a portion. `other` marks one of a table that is not restored. These must come last."""
        self._spool.write(_LENGTH.pack(len(chunk)) + chunk)
        self._size += _LENGTH.size + len(chunk)
        if other:
            self._others += _LENGTH.size + len(chunk)
            return
        for table, rows in _chunk(chunk):
            self._rows[table] = self._rows.get(table, 0) + len(rows)

    def finish(self, info: ArchiveInfo, into: IO[bytes]) -> Meta:
        """Write the archive into a file."""
        meta = self._meta(info)
        self._spool.seek(0)
        write(into, meta, self._spool)
        return meta

    def unpacked(self, info: ArchiveInfo) -> "Archive":
        """Return the archive without writing a file. Its content stays in the temporary file."""
        return Archive(self._meta(info), self._spool)

    def _meta(self, info: ArchiveInfo) -> Meta:
        return Meta(
            id=f"{info.term}-{info.index}",
            index=info.index,
            term=info.term,
            size=self._size,
            format=FORMAT,
            cluster=info.cluster,
            time=info.time,
            feature_level=info.feature_level,
            access_control=info.access_control,
            rows=self._rows,
            others=self._others,
            cluster_id=self.cluster_id,
            groups=self.groups,
            group_of=self.group_of,
        )


def write(into: IO[bytes], meta: Meta, state: IO[bytes]) -> None:
    text = msgspec.json.format(msgspec.json.encode(meta)) + b"\n"
    whole = _Hashed(into)
    with gzip.GzipFile(fileobj=whole, mode="wb", compresslevel=_LEVEL, mtime=0) as packed:
        _add(packed, "meta.json", io.BytesIO(text), len(text))
        state_sum = _add(packed, "state.bin", state, meta.size)
        sums = f"{hashlib.sha256(text).hexdigest()}  meta.json\n{state_sum}  state.bin\n".encode()
        _add(packed, "SHA256SUMS", io.BytesIO(sums), len(sums))
        packed.write(bytes(2 * tarfile.BLOCKSIZE))
    into.write(_seal(whole.sha256.hexdigest()))


def fill_up(file: IO[bytes], block: int, rest: int) -> None:
    """Make the archive's size modulo `block` equal `rest`, as for etcd's snapshots."""
    packed = file.seek(0, io.SEEK_END) - _SEAL_BYTES
    file.seek(packed)
    file.write(_seal("-" * ((rest - packed - 2 * len(_seal("")) - 64) % block)))
    digest = _sum_of(file, packed := file.tell())
    file.seek(packed)
    file.write(_seal(digest))


def _seal(comment: str) -> bytes:
    """Return an empty gzip member with this comment, which is mostly a digest."""
    return b"\x1f\x8b\x08\x10\0\0\0\0\0\xff" + comment.encode() + b"\0\x03\0" + bytes(8)


_SEAL_BYTES = len(_seal("0" * 64))


class _Hashed:
    """A file that computes the digest of what is written to it."""

    def __init__(self, inner: IO[bytes]) -> None:
        self.sha256 = hashlib.sha256()
        self._inner = inner

    def write(self, piece: bytes) -> int:
        self.sha256.update(piece)
        return self._inner.write(piece)

    def flush(self) -> None:
        self._inner.flush()


def _add(packed: gzip.GzipFile, name: str, content: IO[bytes], size: int) -> str:
    """Write a file into the tar, and return its SHA-256. `TarFile` would write more zeros at the
    end than Consul's tools accept."""
    member = tarfile.TarInfo(name)
    member.size, member.mode = size, 0o600
    packed.write(member.tobuf(tarfile.PAX_FORMAT))
    total = hashlib.sha256()
    while piece := content.read(_PIECE):
        total.update(piece)
        packed.write(piece)
    packed.write(bytes(-size % tarfile.BLOCKSIZE))
    return total.hexdigest()


# --- reading ------------------------------------------------------------------------------------------------------------


class ArchivedKey(NamedTuple):
    key: str
    flags: int
    value: bytes
    lasting: bool = True
    """False if the key ended with a session or lease."""


@dataclass(frozen=True)
class Archive:
    """An archive that was verified."""

    meta: Meta
    _state: IO[bytes]
    _missing: frozenset[str] = frozenset()
    """Sessions that hold keys, but are not in the archive. Nothing would ever end them, so these
    keys are restored without a holder."""

    def chunks(self, *, others: bool = False) -> Iterator[bytes]:
        """Yield the portions to restore, or with `others` all portions as they are in the file."""
        end = self.meta.size - (0 if others else self.meta.others)
        for chunk in self._read(0, end):
            yield chunk if others or not self._missing else _freed(chunk, self._missing)

    def past(self) -> Iterator[BringPast]:
        """Yield the commands that bring what a restore leaves out to a new cluster."""

        def rows_of(table: str) -> Iterator[tuple[Any, ...]]:
            for chunk in self._read(self.meta.size - self.meta.others, self.meta.size):
                yield from (row for name, rows in _chunk(chunk) if name == table for row in rows)

        return past(rows_of)

    def _read(self, begin: int, end: int) -> Iterator[bytes]:
        while begin < end:
            self._state.seek(begin)  # somebody else may read at the same time
            chunk = self._state.read(_LENGTH.unpack(self._state.read(_LENGTH.size))[0])
            begin = self._state.tell()
            yield chunk

    def chunks_with(self, wanted: Callable[[str], bool], *, others: bool = True) -> Iterator[bytes]:
        """Yield the portions to restore with these keys alone. Without `others` they have nothing
        but keys, for another cluster than their own: no session holds them there, and those that
        ended with one are left out."""
        ending = frozenset[str]() if others else self._ending_sessions()
        for chunk in self.chunks():
            found = []
            for table, rows in _chunk(chunk):
                if table == "kv":
                    rows = tuple(row for row in rows if wanted(row[0]) and _holder(row) not in ending)
                    rows = rows if others else tuple((*row[:-2], "", row[-1]) for row in rows)
                if rows and (others or table == "kv"):
                    found.append((table, rows))
            if found:
                yield msgspec.msgpack.encode(found)

    def keys(self) -> Iterator[ArchivedKey]:
        """Yield all keys, from the table `kv`. SQLite stores the flags as a signed number."""
        ending = self._ending_sessions()
        for row in self._rows("kv"):
            yield ArchivedKey(row[0], row[1] % 2**64, row[-1], _holder(row) not in ending)

    def _ending_sessions(self) -> frozenset[str]:
        """Return the sessions that delete their keys when they end."""
        return frozenset(str(row[0]) for row in self._rows("sessions") if deletes_its_keys(row))

    def _rows(self, table: str) -> Iterator[tuple[Any, ...]]:
        """Yield the rows of one table."""
        if not self.meta.rows.get(table):
            return
        for chunk in self.chunks():
            for name, rows in _chunk(chunk):
                if name == table:
                    yield from rows

    def values(self) -> Iterator[tuple[str, bytes]]:
        """Yield each key with its value."""
        return ((one.key, one.value) for one in self.keys())


def read(source: IO[bytes], spool: IO[bytes]) -> Archive:
    """Unpack an archive into `spool` and verify all of it. Raises: InvalidError, with Consul's text
    where Consul has one."""
    try:
        sums, meta_text, size = _unpack(source, spool)
    except (tarfile.TarError, zlib.error, EOFError, OSError) as error:
        raise InvalidError(f"failed to read snapshot file: {error}") from error
    found = {"meta.json": hashlib.sha256(meta_text).hexdigest(), "state.bin": _sum_of(spool)}
    for name, digest in found.items():
        if f"{digest}  {name}" not in sums.splitlines():
            raise InvalidError(f'failed checking integrity of snapshot: hash check failed for "{name}"')
    try:
        meta = msgspec.json.decode(meta_text, type=Meta)
    except msgspec.DecodeError as error:
        raise InvalidError(f"meta.json of the snapshot can't be read: {error}") from error
    if meta.format != FORMAT:
        raise InvalidError(
            "this snapshot was not made by coordd, or by a later version; `coordctl import consul --from FILE` takes one of Consul"
        )
    if meta.size != size:
        raise InvalidError("the snapshot is cut off")
    _check_seal(source, meta)
    return Archive(meta, spool, _check_chunks(Archive(meta, spool)))


def read_meta(source: IO[bytes]) -> Meta:
    """Return the description in an archive without verifying it. Raises: InvalidError."""
    try:
        with (
            gzip.GzipFile(fileobj=source, mode="rb") as unpacked,
            closing(tarfile.open(fileobj=unpacked, mode="r|")) as tar,
        ):
            first = tar.next()
            content = tar.extractfile(first) if first is not None and first.name == "meta.json" else None
            return msgspec.json.decode(content.read(_META_BYTES) if content is not None else b"", type=Meta)
    except (tarfile.TarError, zlib.error, EOFError, OSError, msgspec.DecodeError) as error:
        raise InvalidError(f"failed to read snapshot file: {error}") from error


def archive_of(backup: IO[bytes], group: str = "") -> IO[bytes]:
    """Return the archive of the first cluster in a backup, or that of a group. Raises:
    InvalidError, NotFoundError if the backup has nothing of the group."""
    place = _place(backup, group)
    is_whole = len(place) == backup.seek(0, io.SEEK_END)
    backup.seek(place.start)
    return backup if is_whole else _taken_out(backup, len(place))


def meta_of(backup: IO[bytes], group: str = "") -> Meta:
    """Return the description of such an archive without verifying it. Raises: as `archive_of`."""
    backup.seek(_place(backup, group).start)
    return read_meta(backup)


def _place(backup: IO[bytes], group: str) -> range:
    backup.seek(0)
    try:
        groups = read_meta(backup).groups
    except InvalidError:
        if group:
            raise
        groups = ()  # `read` says what is wrong with the file
    end = backup.seek(0, io.SEEK_END)
    places = {}
    for one in reversed(groups):
        places[one.name], end = range(end - one.size, end), end - one.size
    if group and not places.get(group):
        raise NotFoundError(f"the backup has no keys of the group {group}")
    return places[group] if group else range(end)


def _taken_out(source: IO[bytes], size: int) -> IO[bytes]:
    """Copy the next bytes to a temporary file."""
    file = tempfile.TemporaryFile()  # noqa: SIM115  the caller closes it
    while piece := source.read(min(size, _PIECE)):
        file.write(piece)
        size -= len(piece)
    file.seek(0)
    return file


def _unpack(source: IO[bytes], spool: IO[bytes]) -> tuple[str, bytes, int]:
    """Unpack the files. Returns the checksums, meta.json, and the size of the state in the spool."""
    start = source.read(2)
    if start != b"\x1f\x8b":
        raise InvalidError(f"failed to decompress snapshot: {'gzip: invalid header' if start else 'EOF'}")
    source.seek(0)
    parts: dict[str, bytes] = {}
    size = -1
    with (
        gzip.GzipFile(fileobj=source, mode="rb") as unpacked,
        closing(tarfile.open(fileobj=unpacked, mode="r|")) as tar,
    ):
        for member in tar:
            content = tar.extractfile(member)
            if content is None or member.name in parts or member.size > MAX_BYTES:
                raise InvalidError(f'unexpected file "{member.name[:64]}" in snapshot')
            if member.name == "state.bin":
                size = _copy(content, spool)
                parts[member.name] = b""
            elif member.name in ("meta.json", "SHA256SUMS") and member.size <= _META_BYTES:
                parts[member.name] = content.read()
            else:
                raise InvalidError(f'unexpected file "{member.name[:64]}" in snapshot')
        while unpacked.read(_PIECE):  # read to the end, because gzip verifies its checksum there
            pass
    if len(parts) < 3:
        raise InvalidError("the snapshot is incomplete")
    return parts["SHA256SUMS"].decode("ascii", "replace"), parts["meta.json"], size


def _copy(content: IO[bytes], spool: IO[bytes]) -> int:
    size = 0
    while piece := content.read(_PIECE):
        spool.write(piece)
        size += len(piece)
    return size


def _sum_of(file: IO[bytes], size: int = MAX_BYTES) -> str:
    """Return the SHA-256 of the first `size` bytes."""
    file.seek(0)
    total = hashlib.sha256()
    while piece := file.read(min(size, _PIECE)):
        total.update(piece)
        size -= len(piece)
    return total.hexdigest()


def _check_seal(source: IO[bytes], meta: Meta) -> None:
    packed = source.seek(0, io.SEEK_END) - _SEAL_BYTES
    digest = _sum_of(source, packed)
    if source.read() != _seal(digest):
        advice = "; it has keys of groups, which only `coordctl backup restore` can bring back" if meta.groups else ""
        raise InvalidError(f"failed checking integrity of snapshot: the file is damaged{advice}")


def _check_chunks(archive: Archive) -> frozenset[str]:
    """Verify the rows, but those of a later feature level, whose form is unknown. Returns sessions
    that hold keys but are missing. Raises: InvalidError."""
    known = archive.meta.feature_level <= levels.SUPPORTED
    rows: dict[str, int] = {}
    holders: set[str] = set()
    sessions: set[str] = set()
    try:
        for chunk in map(_chunk, archive.chunks()):
            if known:
                require_readable(chunk)
            for table, found in chunk:
                rows[table] = rows.get(table, 0) + len(found)
                if table == "kv":
                    holders.update(filter(None, map(_holder, found)))
                elif table == "sessions":
                    sessions.update(str(row[0]) for row in found if row)
    except (msgspec.DecodeError, struct.error) as error:
        raise InvalidError(f"state.bin of the snapshot can't be read: {error}") from error
    if rows != archive.meta.rows:
        raise InvalidError("the snapshot does not hold the rows that it tells of")
    return frozenset(holders - sessions)


def _holder(key: tuple[Any, ...]) -> str:
    """Return the session in a row of the table `kv`: its last column but one."""
    return str(key[-2]) if len(key) > 1 else ""


def _freed(chunk: bytes, missing: frozenset[str]) -> bytes:
    """Return the portion with the keys of these missing sessions unlocked."""
    return msgspec.msgpack.encode(
        [
            (table, [(*row[:-2], "", row[-1]) if table == "kv" and _holder(row) in missing else row for row in found])
            for table, found in _chunk(chunk)
        ]
    )


_chunk = msgspec.msgpack.Decoder(Portion).decode
