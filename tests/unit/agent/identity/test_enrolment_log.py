"""What an agent with a join token logs while the cluster has no leader."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from coordd.errors import NoLeaderError
from coordd_agent.identity.enrolment import Enrolment
from coordd_agent.services.identity import Configured, decide
from coordd_agent.services.persistence import Persistence, fresh_values


@pytest.mark.usefixtures("real_io")
async def test_stored_token_is_not_reported_as_missing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    cluster: Any = AsyncMock(**{"ask.side_effect": NoLeaderError("no leader")})
    configured, persistence, join = Configured(hostname="h1", enrols=True), Persistence(tmp_path), tmp_path / "join"
    join.touch(0o600)
    join.write_text("secret")
    for _ in ("the first start, which stores a secret", "a restart"):
        identity = decide(configured, persistence.identity(with_token=True), fresh_values())
        enrolment = Enrolment(
            configured,
            identity,
            persistence,
            cluster,
            join_file=join,
            datacenter="dc1",
            run=persistence.new_run(),
            on_token=lambda secret: None,
        )
        task = asyncio.create_task(enrolment.run())
        await enrolment.tried.wait()
        task.cancel()
    persistence.close()
    assert caplog.messages == ["no token yet: no leader", "the stored token can't be verified yet: no leader"]
