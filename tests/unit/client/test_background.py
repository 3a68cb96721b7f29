"""Tests how background work reports its failures."""

import logging

import pytest

from coordd.client.background import TaskStatus
from coordd.errors import DeniedError, NoLeaderError


def test_repeated_failure_and_recovery_are_each_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "coordd.client")
    status, denied = TaskStatus("renewing"), DeniedError("no")

    for error in (NoLeaderError("first"), NoLeaderError("second"), denied):
        status.failed(error)
    assert status.error is denied
    status.succeeded()
    status.succeeded()

    assert status.error is None
    assert caplog.messages == ["renewing failed: first", "renewing failed: no", "renewing works again"]
