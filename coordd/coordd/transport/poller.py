"""Wait until a socket, a file descriptor or another thread needs the event loop.

`Poller.poll(timeout)` returns the registered sources that are ready. A `Wakeup` lets any thread, or
a signal handler, interrupt the wait:

    other thread:  queue.append(job)     event loop:  poller.poll(timeout)
                   wakeup.wake()                      wakeup.clear()
                                                      take all jobs from the queue

The order matters on both sides: queue the job before `wake`, and `clear` before checking for jobs.
Then no wake-up is lost, however many are coalesced.
"""

import math
import os
import select
from collections.abc import Sized
from typing import Protocol, TypeAlias, runtime_checkable

import zmq

from coordd.transport.sockets import Socket, readable

_MAX_WAIT_MS = 24 * 3600 * 1000
"""The kernel accepts timeouts of at most about 24 days."""


@runtime_checkable
class Pollable(Protocol):
    """Anything with a ZeroMQ socket or a file descriptor to wait on."""

    @property
    def poll_target(self) -> Socket | int: ...


@runtime_checkable
class Receiver(Protocol):
    """An object that receives from a ZeroMQ socket."""

    drained: bool
    """Whether the owner has found the socket empty and has not used it since. The poller clears
    this when it reports the socket, and so reports it again until everything was received."""

    @property
    def buffered(self) -> Sized:
        """Messages that were taken from the socket, but not consumed yet."""


Source: TypeAlias = Pollable | int
"""An event source. An int is a file descriptor."""
_HAS_EVENTFD = hasattr(os, "eventfd")


class Wakeup:
    """Interrupts a `Poller` from another thread. Other threads may only call `wake`."""

    def __init__(self) -> None:
        if _HAS_EVENTFD:
            self._fd = self._write_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        else:  # macOS
            self._fd, self._write_fd = os.pipe()
            os.set_blocking(self._fd, False)
        self._pending = False

    @property
    def poll_target(self) -> int:
        return self._fd

    def wake(self) -> None:
        """Interrupt the wait. Safe in any thread and in signal handlers, since it takes no lock.
        Has no effect after `close`."""
        if not self._pending and self._fd >= 0:
            self._pending = True
            if _HAS_EVENTFD:
                os.eventfd_write(self._fd, 1)
            else:
                os.write(self._write_fd, b"\0")

    def clear(self) -> None:
        """Reset the wake-up; call this before checking for work. The flag is reset last, or a
        wake-up between the two steps would be lost."""
        try:
            if _HAS_EVENTFD:
                os.eventfd_read(self._fd)
            else:
                os.read(self._fd, 256)
        except BlockingIOError:
            return
        self._pending = False

    def close(self) -> None:
        """Close the descriptor. No other thread may call `wake` at the same time."""
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)
            if self._write_fd != fd:
                os.close(self._write_fd)


class Poller:
    """Waits for several event sources at once. Not thread-safe.

    `zmq.Poller` queries each socket twice before a wait and once after it, with two system calls
    each time. This poller queries a socket before the wait only if it is not known to be empty
    (`drained`), and after the wait only if its descriptor fired. The query before the wait is
    necessary, because the descriptor is edge-triggered.
    """

    def __init__(self) -> None:
        self._poll = select.poll()
        self._sources: dict[int, Source] = {}
        """The registered sources, by descriptor."""
        self._sockets: dict[int, tuple[Receiver, Socket]] = {}
        """The sources that have a ZeroMQ socket, by descriptor."""

    def register(self, source: Source) -> None:
        """Add an event source. Registering it again has no effect."""
        target = source if isinstance(source, int) else source.poll_target
        descriptor = _descriptor(target)
        self._sources[descriptor] = source
        if not isinstance(target, int):
            assert isinstance(source, Receiver)
            self._sockets[descriptor] = source, target
        self._poll.register(descriptor, select.POLLIN)

    def unregister(self, source: Source) -> None:
        """Remove an event source before it is closed. Has no effect if it is not registered."""
        descriptor = _descriptor(source if isinstance(source, int) else source.poll_target)
        self._sockets.pop(descriptor, None)
        if self._sources.pop(descriptor, None) is not None:
            self._poll.unregister(descriptor)

    def poll(self, timeout: float | None) -> set[Source]:
        """Wait until a source is ready, and return the ready ones. None waits forever, and 0 does
        not wait.

        The result may be empty before the timeout, if a socket had internal work to do, or after a
        day. The timeout is rounded up to whole milliseconds, so that a loop does not spin just
        before a deadline.
        """
        ready: set[Source] = set()
        for descriptor, (receiver, socket) in self._sockets.items():
            if not receiver.drained and (receiver.buffered or readable(socket)):
                ready.add(self._sources[descriptor])
        if ready:
            timeout = 0.0
        milliseconds = None if timeout is None else min(max(0, math.ceil(timeout * 1000)), _MAX_WAIT_MS)
        for descriptor, _ in self._poll.poll(milliseconds):
            if descriptor in self._sockets:
                receiver, socket = self._sockets[descriptor]
                if not readable(socket):
                    continue
                receiver.drained = False
            ready.add(self._sources[descriptor])
        return ready


def _descriptor(target: Socket | int) -> int:
    return target if isinstance(target, int) else int(target.getsockopt(zmq.FD))
