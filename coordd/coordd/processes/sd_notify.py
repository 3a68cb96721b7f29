"""Reports a daemon's state to systemd with the sd_notify(3) protocol. Does nothing without
systemd."""

import os
import socket
import time
from collections.abc import MutableMapping
from contextlib import suppress

_KEEPALIVE_FRACTION = 1 / 3
"""Keepalive interval as a fraction of the watchdog timeout. With a third, two keepalives may be
late."""


class ServiceManager:
    """The connection to the service manager. Create it once, in the process that the manager
    started. It removes the manager's environment variables, so that child processes can't send
    notifications."""

    def __init__(self, environ: MutableMapping[str, str] = os.environ) -> None:
        address = environ.pop("NOTIFY_SOCKET", "")
        self._address = "\0" + address[1:] if address.startswith("@") else address
        wanted = environ.pop("WATCHDOG_USEC", "0")
        for_another = environ.pop("WATCHDOG_PID", str(os.getpid())) != str(os.getpid())
        self.interval = 0.0 if for_another or not wanted.isdecimal() else _KEEPALIVE_FRACTION * int(wanted) / 1e6
        """Seconds between keepalives, or 0 if there is no watchdog."""
        self._alive_at = float("-inf")

    def ready(self, status: str = "") -> None:
        """Report that the daemon is ready, after the start and after each reload."""
        self._send("READY=1", f"STATUS={status}")

    def reloading(self) -> None:
        self._send("RELOADING=1", f"MONOTONIC_USEC={time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000}")

    def stopping(self) -> None:
        self._send("STOPPING=1")

    def alive(self) -> None:
        """Send a watchdog keepalive if one is due."""
        now = time.monotonic()
        if self.interval and now - self._alive_at >= self.interval:
            self._alive_at = now
            self._send("WATCHDOG=1")

    def _send(self, *lines: str) -> None:
        if not self._address:
            return
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.setblocking(False)
            manager.sendto("\n".join(lines).encode(), self._address)
