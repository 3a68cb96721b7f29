"""Targets for files: backups, their logs, and Consul's snapshots.

Each target adds the compression and the checksums, which no mutation would get right. `NEXT` separates the parts of an
input.
"""

import gzip
import hashlib
import io
import struct
import tarfile
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec

from coordd.backups import archive_file, log_file
from coordd.errors import ConfigError, InvalidError, NotFoundError
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.entry import NOOP_ENTRY
from coordd_cli.consul.snapshot_file import from_file
from tests.fuzz.target import words
from tests.support.state.exported import export_of
from tests.support.state.harness import StateHarness, entry

NEXT = b"\xc1\xc1"
"""MessagePack and UTF-8 never use this byte."""
MSGPACK_WORDS = [
    *(NEXT, b"\xc0", b"\xc3", b"\x90", b"\x91", b"\x80", b"\x81", b"\xa0", b"\xa1\xff", b"\xc4\0", b"\xd4\0\0"),
    *(b"\xcb\x7f\xf8" + bytes(6), b"\xcf" + b"\xff" * 8, b"\xd3\x80" + bytes(7), b"\xdd\xff\xff\xff\xff", b"\xa2kv"),
]
BACKUP_WORDS = [*MSGPACK_WORDS, *words('-1 0 99 "Others": "Size": "Groups":[{ "Meta":{ coordd-2 null')]
TAR_WORDS = [
    *words("x g L K S 1 2 5 meta.json state.bin SHA256SUMS 77777777777 size= path= GNU.sparse.map= GNU.sparse.size="),
    *(b"\x80" + b"\x7f" * 11, b"\xff" * 12, b"22 GNU.sparse.major=1\n22 GNU.sparse.minor=0\n", b"11 size=-1\n"),
]
_CONSUL_SNAPSHOT = Path(__file__).parents[1] / "compat" / "consul_fixtures" / "state.snap"


@contextmanager
def _file(content: bytes) -> Iterator[Path]:
    with tempfile.NamedTemporaryFile(prefix="fuzz-") as file:
        file.write(content)
        file.flush()
        yield Path(file.name)


def _tar(meta: bytes, state: bytes, form: int = tarfile.USTAR_FORMAT, **extended: str) -> bytes:
    files = {"meta.json": meta, "state.bin": state}
    sums = "".join(f"{hashlib.sha256(content).hexdigest()}  {name}\n" for name, content in files.items())
    tar = b""
    for name, content in (files | {"SHA256SUMS": sums.encode()}).items():
        member = tarfile.TarInfo(name)
        member.size, member.pax_headers = len(content), extended
        tar += member.tobuf(form) + content + bytes(-len(content) % tarfile.BLOCKSIZE)
    return tar + bytes(2 * tarfile.BLOCKSIZE)


def _sealed(tar: bytes) -> bytes:
    packed = gzip.compress(tar, 1, mtime=0)
    return packed + b"\x1f\x8b\x08\x10\0\0\0\0\0\xff%b\0\x03\0" % hashlib.sha256(packed).hexdigest().encode() + bytes(8)


# --- backups ----------------------------------------------------------------------------------------------------------


def backup_seeds() -> list[bytes]:
    with closing(StateHarness(level=levels.SUPPORTED)) as state:
        state.node()
        state.session(behavior="delete")
        state.done(c.KvPut("a", b"1"))
        state.done(c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition("web", "web", ("v1",)),)))
        with closing(export_of(state.machine, whole=True)) as export:
            chunks = [bytes([export.other]) + chunk for chunk in iter(export.next, b"")]
    group = {"Name": "g", "ClusterID": "c", "Prefixes": ["g/"], "Size": 0, "Meta": {}}
    metas = ({}, {"FeatureLevel": 999}, {"Format": "coordd-2", "Groups": [group]}, {"Others": 0})
    return [NEXT.join([msgspec.json.encode(meta), *chunks]) for meta in metas]


def _backup_parts(data: bytes) -> tuple[bytes, bytes]:
    """Return `meta.json` and `state.bin`.

    The first part overrides fields of the metadata. The others are chunks, whose first byte is odd if their tables
    are not restored.
    """
    overrides, *chunks = data.split(NEXT)
    rows: dict[str, int] = {}
    restored = others = b""
    for chunk in chunks:
        framed = len(chunk[1:]).to_bytes(4) + chunk[1:]
        if int.from_bytes(chunk[:1]) % 2:
            others += framed
            continue
        restored += framed
        with suppress(ValueError, TypeError, RecursionError, msgspec.MsgspecError):
            for table, table_rows in msgspec.msgpack.decode(chunk[1:], type=list[tuple[str, list[msgspec.Raw]]]):
                rows[table] = rows.get(table, 0) + len(table_rows)
    meta = {"Format": "coordd-1", "FeatureLevel": levels.SUPPORTED, "Rows": rows}
    text = msgspec.json.encode(meta | {"Size": len(restored + others), "Others": len(others)})
    return text[:-1] + (b"" if overrides == b"{}" else b",") + overrides[1:], restored + others


def run_backup(data: bytes) -> None:
    _read_backup(_sealed(_tar(*_backup_parts(data))))


def _read_backup(content: bytes) -> None:
    """Read a backup in every way that a restore does."""
    with suppress(InvalidError, NotFoundError):
        archive_file.meta_of(io.BytesIO(content), "g")
        archive_file.archive_of(io.BytesIO(content), "g").close()
    archive = archive_file.read(io.BytesIO(content), io.BytesIO())
    assert archive_file.read_meta(io.BytesIO(content)) == archive.meta
    list(archive.chunks(others=True))
    list(archive.chunks_with(lambda key: key.startswith("a"), others=False))
    list(archive.timeline_commands())
    assert len(list(archive.keys())) == archive.meta.rows.get("kv", 0)


def tar_seeds() -> list[bytes]:
    parts = _backup_parts(b"{}")
    return [_tar(*parts), _tar(*parts, tarfile.GNU_FORMAT), _tar(*parts, tarfile.PAX_FORMAT, comment="a" * 40)]


def run_tar(data: bytes) -> None:
    """The input is a tar, for both kinds of snapshot. Blocks with the magic of a header get their checksum."""
    tar = bytearray(data)
    for start in range(0, len(tar) - tarfile.BLOCKSIZE + 1, tarfile.BLOCKSIZE):
        if tar[start + 257 : start + 262] == b"ustar":
            tar[start + 148 : start + 156] = b" " * 8
            tar[start + 148 : start + 155] = b"%06o\0" % sum(tar[start : start + tarfile.BLOCKSIZE])
    content = _sealed(bytes(tar))
    with _file(content) as path, suppress(ConfigError):
        from_file(path)
    _read_backup(content)


# --- logs -------------------------------------------------------------------------------------------------------------

_START = log_file.Start(5, 1, "c1")


def log_seeds() -> list[bytes]:
    batches = ((0, [(1, NOOP_ENTRY), (1, entry(c.KvPut("a", b"1"), 7))]), (3, [(2, entry(c.KvPut("b", b""), 9))]))
    return [NEXT.join(map(msgspec.msgpack.encode, (_START, *batches)))]


def run_log(data: bytes) -> None:
    """Each part is a record. A writer continues a readable log after its last entry."""
    content = chain = b""
    for record in data.split(NEXT):
        chain = hashlib.blake2b(chain + record, digest_size=16).digest()
        content += struct.pack(">II16s", len(record), zlib.crc32(len(record).to_bytes(4)), chain) + record
    with _file(content) as path:
        log_file.cluster_in(path)
        with suppress(InvalidError):
            log_file.BackupLog(path, _START).close()
        entries = list(log_file.read_entries(path))
        with closing(log_file.BackupLog(path, _START)) as log:
            assert [logged.index for logged in entries] == list(range(_START.index + 1, log.index + 1))


# --- Consul's snapshots -----------------------------------------------------------------------------------------------


def consul_snapshot_seeds() -> list[bytes]:
    node = {"Datacenter": "dc1", "Node": "n", "Service": {"ID": "web"}, "Check": {"CheckID": "c"}}
    token = {"AccessorID": "a", "ExpirationTime": struct.pack(">Bqih", 1, 1 << 36, 5, -1)}
    records = ((0, node), (2, {"Key": "a", "Value": b"1", "Flags": 0}), (17, token), (19, {"Rules": ""}), (3, {}))
    with tarfile.open(_CONSUL_SNAPSHOT) as tar:
        recorded = tar.extractfile("state.bin").read()
    return [recorded, *(b"\x80" + bytes([kind]) + msgspec.msgpack.encode(record) for kind, record in records)]


def run_consul_snapshot(data: bytes) -> None:
    """The input is `state.bin`."""
    with _file(gzip.compress(_tar(b"{}", data), 1)) as path:
        state = from_file(path)
    assert sum(len(key.value) for key in state.keys) <= len(data)
