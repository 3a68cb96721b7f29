"""Gives simulated servers a constant free space. They report it in heartbeat responses, so the real one would make two
runs of a seed differ."""

from contextlib import AbstractContextManager
from unittest import mock

from coordd.server.consensus import disk_space


def _free_bytes(directory: object) -> int:
    return 1 << 36


def constant_free_space() -> AbstractContextManager[object]:
    return mock.patch.object(disk_space, "free_bytes", _free_bytes)
