"""`Service.close` stops every renewal that `start` has begun."""

import asyncio

import pytest

from coordd.client import AsyncHttpClient, AsyncService


async def test_one_close_undoes_concurrent_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AsyncHttpClient, "ask", lambda *_: asyncio.sleep(0))
    async with AsyncHttpClient("unused") as client:
        before, service = asyncio.all_tasks(), AsyncService(client, "web", ttl=3600)
        await asyncio.gather(service.start(), service.start())
        await service.close()
        assert asyncio.all_tasks() == before
