"""Tests how background work reports its failures."""

import asyncio
import logging
import threading

import pytest

from coordd.client._async.shell import run_to_completion
from coordd.client._sync.shell import start
from coordd.client.background import TaskStatus
from coordd.errors import DeniedError, InternalError, NoLeaderError
from tests.support.waiting import eventually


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


def test_exception_of_a_worker_thread_is_logged_and_kept(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    hooked: list[threading.ExceptHookArgs] = []
    monkeypatch.setattr(threading, "excepthook", hooked.append)
    status = TaskStatus("dividing")

    start(lambda: print(1 / 0), "worker", status).join()

    assert isinstance(status.error, InternalError)
    assert [(record.message, bool(record.exc_info)) for record in caplog.records] == [
        ("dividing failed: ZeroDivisionError('division by zero')", True)
    ]
    assert [hook.exc_type for hook in hooked] == [ZeroDivisionError]


async def test_failed_cleanup_of_a_cancelled_call_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    cancelled = asyncio.Event()

    async def clean_up() -> None:
        await cancelled.wait()
        raise DeniedError("no")

    caller = asyncio.create_task(run_to_completion(clean_up))
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait([caller])
    cancelled.set()

    await eventually(lambda: "cleaning up after a cancelled call failed: no" in caplog.messages)
