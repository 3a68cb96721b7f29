"""HTTP checks with large responses, and with URLs as Go programs format them."""

import asyncio
import contextlib

import pytest

from coordd.messages.check import CheckSpec
from coordd_agent.checks.http import http
from coordd_agent.checks.network import Network
from coordd_agent.checks.schedule import MAX_OUTPUT_BYTES
from tests.support.check_targets import answering, listening

NETWORK = Network(allow_link_local=False)
PART = b"x" * 65_536
PARTS = 256
"""In total, the parts exceed a connection's buffers."""


@pytest.fixture(autouse=True)
def _no_body_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.checks.http.BODY_S", 60.0)


@pytest.mark.parametrize(
    ("header", "part", "end"),
    [
        pytest.param(b"Content-Length: %d" % (len(PART) * PARTS), PART, b"", id="length"),
        pytest.param(b"Transfer-Encoding: chunked", b"10000\r\n" + PART + b"\r\n", b"0\r\n\r\n", id="chunked"),
        pytest.param(b"Connection: close", PART, b"", id="until close"),
    ],
)
async def test_large_response_is_read_to_its_end(header: bytes, part: bytes, end: bytes) -> None:
    written: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        try:
            for data in (b"HTTP/1.1 200 OK\r\n" + header + b"\r\n\r\n", *[part] * PARTS, end):
                writer.write(data)
                await writer.drain()
            written.set_result(True)
        except OSError:
            written.set_result(False)
        writer.close()

    async with listening(handle) as port, asyncio.timeout(120):
        outcome = await http(CheckSpec(http=f"http://127.0.0.1:{port}/", timeout_ms=240_000), NETWORK)
        assert await written
    assert (outcome.status, outcome.output.partition(" Output: ")[2]) == ("passing", "x" * MAX_OUTPUT_BYTES)


@pytest.mark.parametrize(
    ("header", "part"),
    [(b"Connection: close", PART), (b"Transfer-Encoding: chunked", b"1\r\nx\r\n" * 1000)],
    ids=["until close", "tiny chunks"],
)
async def test_endless_response_is_cut_off(header: bytes, part: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.checks.http.MAX_BODY_BYTES", 1024 * 1024)

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n" + header + b"\r\n\r\n")
        with contextlib.suppress(OSError):
            while True:
                writer.write(part)
                await writer.drain()
                await asyncio.sleep(0)

    async with listening(handle) as port, asyncio.timeout(50):
        outcome = await http(CheckSpec(http=f"http://127.0.0.1:{port}/", timeout_ms=240_000), NETWORK)
    assert outcome.status == "passing"


@pytest.mark.parametrize("host", ["[127.0.0.1]", "[localhost]", "user:secret@[127.0.0.1]"])
async def test_host_in_brackets_need_not_be_ipv6(host: str) -> None:
    async with listening(answering("200 OK", b"fine")) as port:
        url = f"http://{host}:{port}/health"
        outcome = await http(CheckSpec(http=url), NETWORK)
    assert outcome == ("passing", f"HTTP GET {url.replace('secret', 'xxxxx')}: 200 OK Output: fine")


async def test_redirect_to_a_host_in_brackets_is_followed() -> None:
    async with listening(answering("200 OK", b"fine")) as target:
        redirect = answering("302 Found", b"", f"Location: http://[127.0.0.1]:{target}/\r\n")
        async with listening(redirect) as port:
            outcome = await http(CheckSpec(http=f"http://[127.0.0.1]:{port}/", follow_redirects=True), NETWORK)
    assert outcome.status == "passing"
