"""Asks Linux about TCP connections whose descriptors libzmq owns.

libzmq may close a descriptor at any time, and the number is then reused. So `cookie` shows whether it
is still the same connection, and a closed descriptor yields zeros instead of an error. A descriptor
is never duplicated: closing the copy would release SQLite's locks if the number belongs to a
database by then.
"""

import contextlib
import fcntl
import math
import os
import socket
import struct
import sys
import termios
from collections.abc import Callable

_SO_COOKIE = 57
_TCP_INFO = struct.Struct("=120xQQ")
"""`tcpi_bytes_acked` and `tcpi_bytes_received` in `struct tcp_info`."""
_LAST_DATA_RECEIVED = struct.Struct("=52xI")
"""`tcpi_last_data_recv`, in milliseconds."""
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def _borrow[T](fd: int, use: Callable[[socket.SocketType], T], default: T) -> T:
    """Call `use` with a socket object that does not own the descriptor."""
    try:
        borrowed = socket.SocketType(socket.AF_INET6, socket.SOCK_STREAM, 0, fd)
        try:
            return use(borrowed)
        finally:
            borrowed.detach()
    except OSError:
        return default


def cookie(fd: int) -> bytes:
    """Return the kernel's unique id of the socket."""
    return _borrow(fd, lambda borrowed: borrowed.getsockopt(socket.SOL_SOCKET, _SO_COOKIE, 8), b"")


def _tcp_info(fd: int, size: int) -> bytes:
    """Return the start of Linux's `struct tcp_info`, or b"" if it is not available."""
    if fd < 0 or not hasattr(socket, "TCP_INFO"):
        return b""
    return _borrow(fd, lambda borrowed: borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, size), b"")


def byte_counts(fd: int) -> tuple[int, int]:
    """Return how many sent bytes the peer has acknowledged, and how many bytes were received."""
    info = _tcp_info(fd, _TCP_INFO.size)
    acknowledged, received = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
    return acknowledged, received


def seconds_since_data(fd: int) -> float:
    """Return how long ago data last arrived in order, or infinity if this is no TCP connection."""
    size = _LAST_DATA_RECEIVED.size
    info = _tcp_info(fd, size)
    return float(_LAST_DATA_RECEIVED.unpack(info)[0]) / 1000 if len(info) == size else math.inf


def unread_bytes(fd: int) -> int:
    """Return how many received bytes are still in the kernel's buffer."""
    return _queue_length(fd, termios.FIONREAD)


def unacknowledged_bytes(fd: int) -> int:
    """Return how many bytes are in the kernel's send buffer."""
    return _queue_length(fd, termios.TIOCOUTQ)


def _queue_length(fd: int, request: int) -> int:
    with contextlib.suppress(OSError):
        return int.from_bytes(fcntl.ioctl(fd, request, bytes(4)), sys.byteorder)
    return 0


def peer_host(fd: int, local_port: int) -> str:
    """Return the peer's IP address, or "" if the descriptor is not connected to this local port."""

    def host(borrowed: socket.SocketType) -> str:
        local = borrowed.getsockname()
        return str(borrowed.getpeername()[0]) if isinstance(local, tuple) and local[1] == local_port else ""

    return _borrow(fd, host, "").removeprefix("::ffff:")


def disconnect(fd: int, expected_cookie: bytes) -> None:
    """Shut the connection down. libzmq then closes the descriptor, and frees the incomplete message."""
    if cookie(fd) == expected_cookie:
        _borrow(fd, lambda borrowed: borrowed.shutdown(socket.SHUT_RDWR), None)


class ResidentMemory:
    """Reads the process's resident memory, even while no descriptor is left."""

    def __init__(self) -> None:
        self._fd = os.open("/proc/self/statm", os.O_RDONLY)

    def read(self) -> int:
        """Return the resident bytes that no file backs."""
        _, resident, shared, *_ = os.pread(self._fd, 256, 0).split()
        return (int(resident) - int(shared)) * _PAGE_BYTES

    def close(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)
