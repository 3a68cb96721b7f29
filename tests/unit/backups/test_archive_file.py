"""The archive file format, and the detection of damaged or foreign files."""

import gzip
import hashlib
import io
import tarfile
from typing import Any

import msgspec
import pytest

from coordd.backups.archive_file import ArchiveWriter, GroupArchive, Meta, archive_of, meta_of, read, write
from coordd.errors import InvalidError, NotFoundError
from coordd.messages import levels
from coordd.messages.archive import ArchiveInfo

INFO = ArchiveInfo(7, 2, 0, 2, False, "test")
SESSION = ["alive", "", "", 1000, 0, "release", "[]", "[]", 1, 1]
CHUNKS = [msgspec.msgpack.encode([["kv", [[f"k{n}", 0, 1, 1, 0, 1, "", bytes(n)]]]]) for n in range(3)]


def packed(chunks: list[bytes] = CHUNKS, groups: tuple[GroupArchive, ...] = (), **info: Any) -> bytes:
    writer, out = ArchiveWriter(io.BytesIO()), io.BytesIO()
    writer.groups = groups
    for chunk in chunks:
        writer.add(chunk)
    writer.finish(msgspec.structs.replace(INFO, **info), out)
    return out.getvalue()


def test_archive_round_trips() -> None:
    archive = read(io.BytesIO(packed()), io.BytesIO())
    assert (archive.meta.info, archive.meta.index, archive.meta.rows) == (INFO, 7, {"kv": 3})
    assert list(archive.chunks()) == list(archive.chunks()) == CHUNKS
    assert packed() == packed()


def test_key_with_a_missing_session_is_restored_unlocked() -> None:
    """Otherwise no client could ever unlock it."""

    def kv(*holders: str) -> bytes:
        return msgspec.msgpack.encode([["kv", [[f"k{n}", 0, 1, 1, 0, 1, name, b""] for n, name in enumerate(holders)]]])

    written = [kv("alive", "gone", ""), msgspec.msgpack.encode([["sessions", [SESSION]]])]
    archive = read(io.BytesIO(packed(written)), io.BytesIO())
    assert list(archive.chunks()) == [kv("alive", "", ""), written[1]]
    assert list(archive.chunks(others=True)) == written


def test_group_archives_follow_the_root_archive() -> None:
    archives = {name: packed([], cluster=name) for name in ("a", "b")}
    sizes = {**{name: len(archive) for name, archive in archives.items()}, "away": 0}
    groups = tuple(GroupArchive(name, f"id-{name}", (f"{name}/",), size) for name, size in sizes.items())
    whole = packed([], groups, cluster="first") + b"".join(archives.values())
    for name, cluster in (("", "first"), ("a", "a"), ("b", "b")):
        assert meta_of(io.BytesIO(whole), name).cluster == cluster
        with archive_of(io.BytesIO(whole), name) as taken:
            assert read(taken, io.BytesIO()).meta.cluster == cluster
    for name in ("away", "unknown"):
        with pytest.raises(NotFoundError, match=f"no keys of the group {name}"):
            meta_of(io.BytesIO(whole), name)


def test_archived_keys_lose_their_sessions() -> None:
    writer = ArchiveWriter(io.BytesIO())
    ends = ["ends", *SESSION[1:5], "delete", *SESSION[6:]]
    keys = [[name, 0, 1, 1, 0, 1, holder, b""] for name, holder in (("a", "alive"), ("b", "ends"), ("c", ""))]
    writer.add(msgspec.msgpack.encode([["kv", keys], ["sessions", [SESSION, ends]]]))
    archive = writer.unpacked(INFO)

    def tables(*, others: bool) -> dict[str, list[str]]:
        (chunk,) = archive.chunks_with(lambda key: key != "c", others=others)
        return {table: [f"{row[0]} {row[-2]}" for row in rows] for table, rows in msgspec.msgpack.decode(chunk)}

    assert tables(others=False) == {"kv": ["a "]}
    assert tables(others=True) == {"kv": ["a alive", "b ends"], "sessions": ["alive 1", "ends 1"]}
    assert {key.key: key.lasting for key in list(archive.keys())} == {"a": True, "b": False, "c": True}


def test_unreadable_rows_are_refused() -> None:
    """A later version's rows are not validated, since their columns may have another meaning."""
    chunks = [msgspec.msgpack.encode([["sessions", [SESSION, ["s2", *SESSION[1:6], "[1]", *SESSION[7:]]]]])]
    with pytest.raises(InvalidError, match=r"table sessions, row \('s2',\): column node_checks can't be read"):
        read(io.BytesIO(packed(chunks, feature_level=levels.SUPPORTED)), io.BytesIO())
    read(io.BytesIO(packed(chunks, feature_level=levels.SUPPORTED + 1)), io.BytesIO())


def test_consul_tools_find_the_files_they_expect() -> None:
    """`consul snapshot save` checks the sums and takes the index out of meta.json."""
    with tarfile.open(fileobj=io.BytesIO(packed()), mode="r:gz") as tar:
        files = {member.name: tar.extractfile(member).read() for member in tar}
    assert list(files) == ["meta.json", "state.bin", "SHA256SUMS"]
    assert msgspec.json.decode(files["meta.json"])["Index"] == 7
    for name in ("meta.json", "state.bin"):
        assert f"{hashlib.sha256(files[name]).hexdigest()}  {name}\n".encode() in files["SHA256SUMS"]
    blocks = gzip.decompress(packed())
    assert not any(blocks[-1024:]), "two empty blocks end the archive"
    assert any(blocks[-1536:-1024]), "no padding follows the two empty blocks"


@pytest.mark.slow
def test_every_bit_flip_is_detected() -> None:
    """This includes the header bits that gzip ignores."""
    whole = packed()
    for bit in range(8 * len(whole)):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(InvalidError):
            read(io.BytesIO(damaged), io.BytesIO())


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"", "failed to decompress snapshot: EOF"),
        (b"not a snapshot", "failed to decompress snapshot: gzip: invalid header"),
        (packed()[:-20], "failed to read snapshot file"),
        (gzip.compress(b"x" * 1024), "failed to read snapshot file"),
        (gzip.compress(bytes(10240)), "incomplete"),
    ],
    ids=["empty", "text", "cut", "no archive", "zeros"],
)
def test_other_files_are_refused(data: bytes, text: str) -> None:
    with pytest.raises(InvalidError, match=text):
        read(io.BytesIO(data), io.BytesIO())


@pytest.mark.parametrize(
    ("meta", "text"),
    [
        (Meta(size=5), "unknown snapshot format"),
        (Meta(size=5, format="coordd-1", rows={"kv": 1}), "row counts differ"),
        (Meta(size=5, format="coordd-3"), "later version"),
    ],
)
def test_inconsistent_metadata_is_refused(meta: Meta, text: str) -> None:
    out = io.BytesIO()
    write(out, meta, io.BytesIO(b"\0\0\0\1\x90"))
    with pytest.raises(InvalidError, match=text):
        read(io.BytesIO(out.getvalue()), io.BytesIO())
