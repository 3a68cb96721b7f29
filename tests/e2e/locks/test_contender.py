"""The contender's history does not mistake a repeated request for a session's first."""

import asyncio
from typing import Any

import pytest

from coordd.client import AsyncClient, WantedLock, request_types
from coordd.errors import TimedOutError
from coordd.messages.lock import AcquiredLocks, AcquireLocks
from tests.e2e.locks.contender import QueuingClient


@pytest.mark.parametrize("failure", [TimedOutError("no reply"), asyncio.CancelledError()], ids=["timeout", "cancelled"])
async def test_unanswered_first_request_has_no_known_index(
    monkeypatch: pytest.MonkeyPatch, failure: BaseException
) -> None:
    outcomes = [failure, AcquiredLocks(9)]

    async def ask(*_: Any) -> object:
        if isinstance(outcome := outcomes.pop(0), BaseException):
            raise outcome
        return outcome

    monkeypatch.setattr(AsyncClient, "ask", ask)
    client = QueuingClient(agent="ipc:///unused")
    request = request_types.write(AcquireLocks("s", (WantedLock("a"),)))
    with pytest.raises(type(failure)):
        await client.ask(request)
    await client.ask(request)
    assert client.queued["s"][:2] == (0, 9)
