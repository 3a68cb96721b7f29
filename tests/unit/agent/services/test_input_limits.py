"""A container engine's responses beyond the limits are refused, under a cap on memory."""

import asyncio
import contextlib
import tempfile
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import pytest

from coordd import limits
from coordd.limits import Limit
from coordd_agent.containers.api import ContainerApi
from tests.support.costs import ENDLESS, LARGE, memory_cap


class Case(NamedTuple):
    limit: Limit
    excess: str
    request: Callable[[ContainerApi], Awaitable[object]]


CASES = tuple(
    Case(limit, excess, request)
    for limit, request in (
        (limits.CONTAINER_LIST, ContainerApi.networks),
        (limits.CONTAINER_LIST, ContainerApi.summaries),
        (limits.CONTAINER_INSPECTION, lambda api: api.inspect("a1")),
    )
    for excess in (LARGE, ENDLESS)
)


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.limit.subject}, {case.excess}")
async def test_response_beyond_the_limit_is_refused(case: Case) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.0 200 OK\r\n\r\n[")
            sent = 0
            while sent < case.limit.size or case.excess == ENDLESS:
                writer.write(b" " * 65_536)
                sent += 65_536
                await writer.drain()

    with tempfile.TemporaryDirectory() as directory:  # the path of a socket must be short
        async with await asyncio.start_unix_server(respond, path := f"{directory}/engine.sock"):
            with memory_cap(128 << 20), pytest.raises(ValueError, match=case.limit.too_large):
                await case.request(ContainerApi(path, reads_environment=False))
