"""Requests that arrive after the agent has cancelled its tasks, but before its socket is closed."""

import asyncio
from contextlib import suppress

from coordd_agent.agent import Agent
from coordd_agent.runtime.internal_errors import to_client_error
from coordd_agent.views.relay import error_reply


async def test_request_during_shutdown_gets_a_retryable_error() -> None:
    agent, codes = Agent.__new__(Agent), []

    def poll() -> None:
        try:
            agent._spawn(asyncio.sleep(0))
        except Exception as error:
            codes.append(error_reply(to_client_error(error)).code)

    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as agent._tasks:
            agent._spawn(asyncio.sleep(3600))
            asyncio.get_running_loop().call_soon(poll)
            raise LookupError("stop")
    assert codes == ["no-leader"]
