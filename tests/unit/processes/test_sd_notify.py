"""Tests the notifications to systemd, by reading them from its socket."""

import os
import socket
import time
from pathlib import Path

import pytest

from coordd.processes.sd_notify import ServiceManager


def test_systemd_is_notified_of_start_reload_watchdog_and_stop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        listener.settimeout(60)
        environment = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "300000"}
        manager = ServiceManager(environment)
        assert environment == {}, "child processes must not notify in this process's name"
        assert manager.interval == pytest.approx(0.1)
        manager.ready()
        assert listener.recv(100).startswith(b"READY=1\n")
        for _ in range(3):
            manager.alive()
        manager.stopping()
        assert [listener.recv(100), listener.recv(100)] == [b"WATCHDOG=1", b"STOPPING=1"]
        now += manager.interval
        manager.alive()
        assert listener.recv(100) == b"WATCHDOG=1"
        manager.reloading()
        assert listener.recv(100).startswith(b"RELOADING=1\nMONOTONIC_USEC=")


@pytest.mark.parametrize(
    "environment", [{}, {"NOTIFY_SOCKET": "/no/such"}, {"WATCHDOG_USEC": "300000", "WATCHDOG_PID": str(os.getppid())}]
)
def test_without_a_manager_nothing_happens(environment: dict[str, str]) -> None:
    manager = ServiceManager(environment)
    assert manager.interval == 0
    manager.ready()
    manager.alive()
    manager.stopping()
