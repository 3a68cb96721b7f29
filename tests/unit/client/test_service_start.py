"""What `Service.start` registers, and that `close` stops every renewal that it has begun."""

import asyncio
from typing import Any

import pytest

from coordd.client import AsyncHttpClient, AsyncService
from coordd.errors import InvalidError


async def test_one_close_undoes_concurrent_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AsyncHttpClient, "ask", lambda *_: asyncio.sleep(0))
    async with AsyncHttpClient("unused") as client:
        before, service = asyncio.all_tasks(), AsyncService(client, "web", ttl=3600)
        await asyncio.gather(service.start(), service.start())
        await service.close()
        assert asyncio.all_tasks() == before


async def test_named_ports_are_registered(monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[Any] = []

    async def send(_: AsyncService, body: object, seconds: float | None) -> None:
        sent.append(body)

    monkeypatch.setattr(AsyncService, "_send", send)
    async with AsyncHttpClient("unused") as client:
        for port, number, texts in ((0, 80, ("a=80=default", "b=90")), (90, 90, ("a=80", "b=90=default"))):
            async with AsyncService(client, "web", port=port, ports={"a": 80, "b": 90}):
                service = sent[-1].service
                assert (service.id, service.port, sent[-1].later) == (f"web-{number}", number, {"ports": texts})
        with pytest.raises(InvalidError, match="port 70 is not in ports"):
            AsyncService(client, "web", port=70, ports={"a": 80})
        with pytest.raises(InvalidError, match="the port name 'a=b' must have"):
            AsyncService(client, "web", ports={"a=b": 80})


@pytest.mark.parametrize("http", ["health", "http://host/health", "/a b", "/a\r\nb", "/a#b", "/\0", True, ""])
async def test_invalid_http_check_is_refused(http: Any) -> None:
    async with AsyncHttpClient("unused") as client:
        with pytest.raises(InvalidError, match=r"^invalid http|^http must be a str"):
            AsyncService(client, "web", port=80, http=http)
        with pytest.raises(InvalidError, match="http needs a port"):
            AsyncService(client, "web", http="/health")
