"""Reserves ports until this process exits, so that a test can restart a program on the same port."""

import fcntl
import functools
import os
import tempfile
from pathlib import Path

from coordd.processes.children import free_ports

__all__ = ["own_ports"]

_given: set[int] = set()


def own_ports(count: int) -> list[int]:
    ports: list[int] = []
    while len(ports) < count:
        (port,) = free_ports(1)
        if port not in _given and _lock(port):
            _given.add(port)
            ports.append(port)
    return ports


def _lock(port: int) -> bool:
    """Lock the port's byte in a shared file. The kernel releases the lock when the process exits."""
    try:
        fcntl.lockf(_file(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except OSError:
        return False
    return True


@functools.cache
def _file() -> int:
    path = Path(tempfile.gettempdir()) / f"coordd-test-ports-{os.getuid()}"
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
