"""A full pipe without a reader."""

import contextlib
import os
from collections.abc import Iterator

__all__ = ["full_pipe"]


@contextlib.contextmanager
def full_pipe() -> Iterator[tuple[int, int]]:
    """Yield the descriptors of the read end and the write end."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    for size in (65536, 4096, 1):
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(writing, b"." * size)
    os.set_blocking(writing, True)
    try:
        yield reading, writing
    finally:
        os.close(reading)
        os.close(writing)
