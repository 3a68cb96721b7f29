"""What an agent with a join token logs while the cluster has no leader."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from coordd.errors import NoLeaderError
from coordd_agent.access.enrolment import Enrolment


@pytest.mark.usefixtures("real_io")
async def test_stored_token_is_not_reported_as_missing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    cluster: Any = AsyncMock(**{"ask.side_effect": NoLeaderError("no leader")})
    for _ in ("the first start, which stores a secret", "a restart"):
        enrolment = Enrolment("h1", "dc1", tmp_path, tmp_path / "join", cluster, lambda secret: None)
        task = asyncio.create_task(enrolment.run())
        await enrolment.tried.wait()
        task.cancel()
    assert caplog.messages == ["no token yet: no leader", "the stored token can't be verified yet: no leader"]
