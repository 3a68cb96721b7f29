"""An asyncio program that holds a lock is cancelled while its agent restarts."""

import asyncio
from collections.abc import Iterator

import pytest

from coordd.client import connect_async
from tests.e2e.clients.deployment import Deployment, deploy
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.xdist_group("cleanup-timeout")

OUTAGE_S = 3.0
"""Longer than a client waits by default."""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deploy(tmp_path_factory.mktemp("cleanup")) as deployment:
        yield deployment


async def cancel_without_agent(deployment: Deployment, url: str, name: str, **options: float) -> asyncio.Task[None]:
    """Stop the agent while a task holds a lock, and cancel that task."""
    held, environ = asyncio.Event(), {"COORD_TOKEN_FILE": str(deployment.token_file)}
    environ["COORD_HTTP" if url.startswith("http") else "COORD_AGENT"] = url

    async def work() -> None:
        async with connect_async(environ, timeout=TIMEOUT_S, **options) as client, client.lock(name, ttl=3600):
            held.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await asyncio.wait_for(held.wait(), TIMEOUT_S)
    deployment.agent.stop()
    task.cancel()
    return task


@pytest.mark.parametrize("transport", ["http", "socket"])
async def test_cleanup_timeout_outlasts_a_restart(deployment: Deployment, transport: str) -> None:
    url, name = str(getattr(deployment.agent, transport)), f"app-{transport}"
    task = await cancel_without_agent(deployment, url, name, cleanup_timeout=TIMEOUT_S)
    await asyncio.wait([task], timeout=OUTAGE_S)
    await asyncio.to_thread(deployment.agent.start)
    await asyncio.wait([task], timeout=TIMEOUT_S)
    assert task.cancelled()
    with deployment.admin.lock(name, wait=0):
        pass


async def test_default_gives_up_and_names_the_option(deployment: Deployment, caplog: pytest.LogCaptureFixture) -> None:
    task = await cancel_without_agent(deployment, deployment.agent.http, "app-default")
    await asyncio.wait([task], timeout=TIMEOUT_S)
    await asyncio.to_thread(deployment.agent.start)
    assert task.cancelled()
    assert "`cleanup_timeout` (2 s)" in caplog.text
