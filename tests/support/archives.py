"""Builds gzipped tar archives, including ones that claim more than they hold."""

import gzip
import hashlib
import tarfile
from typing import Any

import msgspec

from coordd.backups.archive_file import FORMAT, Meta


def header(name: str, size: int, kind: bytes = tarfile.REGTYPE) -> bytes:
    member = tarfile.TarInfo(name)
    member.size, member.type = size, kind
    return member.tobuf(tarfile.GNU_FORMAT)


def member(name: str, content: bytes, kind: bytes = tarfile.REGTYPE) -> bytes:
    return header(name, len(content), kind) + content + bytes(-len(content) % tarfile.BLOCKSIZE)


def meta(size: int, **fields: Any) -> bytes:
    """Return the first member of a backup."""
    return member("meta.json", msgspec.json.encode(Meta(size=size, **{"format": FORMAT, **fields})))


def packed(*parts: bytes, level: int = 9) -> bytes:
    return gzip.compress(b"".join(parts), level, mtime=0)


def chunk(content: bytes) -> bytes:
    return len(content).to_bytes(4) + content


def backup_of(state: bytes) -> bytes:
    """Return the start of a backup, up to the end of this state."""
    return packed(meta(len(state)), member("state.bin", state))


def consul_snapshot(state: bytes, level: int = 9) -> bytes:
    sums = f"{hashlib.sha256(state).hexdigest()}  state.bin\n".encode()
    return packed(member("meta.json", b"{}"), member("state.bin", state), member("SHA256SUMS", sums), level=level)
