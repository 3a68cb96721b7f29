"""Reads files, pipes and responses up to a limit. Any file that a user names may be endless.

    read_file(Path("/dev/zero"), limits.CONFIGURATION_FILE)
    # TooLargeError: a configuration file exceeds 1 MiB

The error is an OSError, so a caller reports it like any other reason why a file can't be read.
"""

import errno
import os
import select
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import IO

from coordd.limits.limit import MIB, Limit

_PIECE_BYTES = MIB
_IN_MEMORY_BYTES = 64 * MIB
"""A longer stream waits in a temporary file until its end shows that it is within the limit."""


class TooLargeError(OSError):
    def __init__(self, limit: Limit, name: object) -> None:
        super().__init__(errno.EFBIG, limit.too_large, str(name))

    def __str__(self) -> str:
        return str(self.strerror)


def read_file(path: Path, limit: Limit) -> bytes:
    """Return the content of a file, pipe or device. Raises: OSError."""
    with path.open("rb") as file:
        if (size := os.fstat(file.fileno()).st_size) > limit.size:
            raise TooLargeError(limit, path)
        return read_stream(file, limit, path, expected=size)


def read_stream(stream: IO[bytes], limit: Limit, name: object, *, expected: int = 0) -> bytes:
    """Return the rest of a stream. Up to `expected` bytes need no temporary file. Raises: OSError."""
    pieces, kept, size = _pieces(stream, limit, name), [], 0
    for piece in pieces:
        kept.append(piece)
        if (size := size + len(piece)) > max(expected, _IN_MEMORY_BYTES):
            with _temporary_file() as spool:
                spool.writelines(kept)
                kept.clear()
                spool.writelines(pieces)
                spool.seek(0)
                return spool.read()
    return b"".join(kept)


def has_content(path: Path, content: bytes) -> bool:
    """Return whether a file has exactly this content. Raises: OSError."""
    with path.open("rb") as file:
        return file.read(len(content) + 1) == content


@contextmanager
def as_regular_file(path: Path, limit: Limit, magic: bytes = b"") -> Iterator[Path]:
    """Yield `path`, or the path of a temporary copy if it is a pipe or a device. This serves code
    that seeks, or opens the file by itself. The limit applies to the copy, which ends early if it
    does not begin with `magic`. Raises: OSError."""
    if stat.S_ISREG(path.stat().st_mode):
        yield path
        return
    with path.open("rb") as file, seekable_copy(file, limit, path, magic) as copy:
        yield Path(f"/dev/fd/{copy.fileno()}")


@contextmanager
def seekable_copy(stream: IO[bytes], limit: Limit, name: object, magic: bytes = b"") -> Iterator[IO[bytes]]:
    """Yield a temporary file with the rest of a stream, as `as_regular_file` makes it. Raises: OSError."""
    with _temporary_file() as copy:
        copy.write(start := b"".join(islice(_pieces(stream, limit, name, piece_bytes=1), len(magic))))
        if start == magic:
            copy.writelines(_pieces(stream, limit, name, len(start)))
        copy.seek(0)
        yield copy


def _pieces(
    stream: IO[bytes], limit: Limit, name: object, size: int = 0, piece_bytes: int = _PIECE_BYTES
) -> Iterator[bytes]:
    read: Callable[[int], bytes | None] = stream.read
    while (piece := read(wanted := min(piece_bytes, limit.size + 1 - size))) != b"":
        if piece is None:  # a parent process may leave standard input non-blocking
            select.select([stream], [], [])
            continue
        if (size := size + len(piece)) > limit.size:
            raise TooLargeError(limit, name)
        yield piece
        if len(piece) < wanted and stream.isatty() and os.get_blocking(stream.fileno()):
            return  # another read would wait for a second Ctrl-D


def _temporary_file() -> IO[bytes]:
    import tempfile  # rarely needed, and slow to import

    return tempfile.TemporaryFile()
