"""HTTP and TCP checks against well-behaved and broken servers."""

import asyncio
import contextlib
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from coordd.messages.check import CheckSpec
from coordd_agent.checks.http import MAX_REDIRECTS, http
from coordd_agent.checks.network import (
    Address,
    Network,
    Threads,
    connected_socket,
    is_link_local,
    numeric,
    tcp,
    without_link_local,
)
from coordd_agent.checks.schedule import MAX_OUTPUT_BYTES
from coordd_agent.checks.tls import tls_context
from coordd_agent.settings import CheckSettings
from tests.support.check_targets import answering, listening, refusing, saying
from tests.support.waiting import eventually

NETWORK = Network(allow_link_local=False)


@pytest.mark.parametrize(
    ("answer", "status"),
    [
        ("200 OK", "passing"),
        ("204 No Content", "passing"),
        ("429 Slow", "warning"),
        ("302 Found", "critical"),
        ("404 Not Found", "critical"),
        ("500 Oops", "critical"),
    ],
)
async def test_http_status_sets_the_check_status(answer: str, status: str) -> None:
    head = "Location: /other\r\n" if "302" in answer else ""
    async with listening(answering(answer, b"" if "204" in answer else b"hello", head)) as port:
        url = f"http://127.0.0.1:{port}/health"
        outcome = await http(CheckSpec(http=url), NETWORK)
    assert outcome.status == status
    assert outcome.output.startswith(f"HTTP GET {url}: {answer} Output: ")
    assert outcome.output.endswith("hello" if "204" not in answer else "")


@pytest.mark.parametrize(
    ("answer", "output"),
    [
        pytest.param(b"HTTP/1.1 200 OK\r\nX: " + b"x" * 100_000 + b"\r\n\r\nfine", "fine", id="large header"),
        pytest.param(b"HTTP/1.1 200 OK\r\nX: " + b"x" * 1_000_000 + b"\r\n\r\nfine", "", id="larger than is read"),
        pytest.param(b"HTTP/1.1 200 OK\r\nContent-Encoding: br\r\n\r\n\x0b\x01", "\x0b\x01", id="brotli"),
        pytest.param(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nfine", "fine", id="ends early"),
        pytest.param(b"HTTP/1.1 200 OK\r\nContent-Length: ten\r\n\r\nfine", "", id="length that is none"),
        pytest.param(b"HTTP/1.1 200\r\n\r\nfine", "fine", id="no reason"),
        pytest.param(b"HTTP/1.0 200 OK\n\nfine", "fine", id="bare line ends"),
        pytest.param(b"HTTP/1.1 200 OK\r\nno header\r\n\r\nfine", "fine", id="broken header"),
        pytest.param(b"HTTP/1.1 200 OK\r\n", "", id="no end of headers"),
        pytest.param(b"HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\nHTTP/1.1 200 OK\r\n\r\nfine", "fine", id="interim"),
        pytest.param(
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;x=y\r\nfi\r\n2\r\nne\r\n0\r\n\r\n",
            "fine",
            id="chunked",
        ),
    ],
)
async def test_malformed_200_response_passes(answer: bytes, output: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.checks.http.BODY_S", 60.0)
    seen: list[str] = []
    async with listening(saying(answer, seen)) as port:
        outcome = await http(CheckSpec(http=f"http://127.0.0.1:{port}/", timeout_ms=120_000), NETWORK)
    assert outcome.status == "passing"
    assert outcome.output.partition(" Output: ")[2] == output
    assert len(seen) == 1, "one run is one request"


@pytest.mark.parametrize("answer", [b"", b"SSH-2.0-OpenSSH_9.2\r\n"])
async def test_non_http_server_fails_without_a_retry(answer: bytes) -> None:
    seen: list[str] = []
    async with listening(saying(answer, seen)) as port:
        with pytest.raises((ConnectionError, ValueError), match=r"without an answer|invalid HTTP/1 response"):
            await http(CheckSpec(http=f"http://127.0.0.1:{port}/"), NETWORK)
    assert len(seen) == 1


async def test_endless_body_does_not_block_the_check() -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\nfine")
        await reader.read()

    async with listening(handle) as port:
        outcome = await http(CheckSpec(http=f"http://127.0.0.1:{port}/", timeout_ms=400), NETWORK)
    assert outcome.status == "passing"
    assert outcome.output.endswith("Output: fine")


async def test_http_check_sends_the_configured_request_and_limits_its_output(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    seen: list[str] = []
    async with listening(answering("200 OK", b"x" * 10_000_000, seen=seen)) as port:
        url = f"http://a%20user:secret@127.0.0.1:{port}/päth x?q=1 2"
        spec = CheckSpec(http=url, method="POST", headers={"X-Key": "v", "host": "web"}, body="ping")
        outcome = await http(spec, NETWORK)
    assert outcome.status == "passing"
    assert len(outcome.output) < MAX_OUTPUT_BYTES + 200
    request, *headers = seen[0].split("\r\n")
    assert request == "POST /p%C3%A4th%20x?q=1%202 HTTP/1.1"
    assert {"X-Key: v", "host: web", "Content-Length: 4", "User-Agent: coordd-agent health check"} <= set(headers)
    assert "Authorization: Basic YSB1c2VyOnNlY3JldA==" in headers
    assert not any(header.startswith("Host:") for header in headers)


async def test_header_cannot_smuggle_a_second_one() -> None:
    async with listening(answering("200 OK")) as port:
        with pytest.raises(ValueError, match="can't be sent"):
            await http(CheckSpec(http=f"http://127.0.0.1:{port}/", headers={"A": "b\r\nC: d"}), NETWORK)


@pytest.mark.parametrize("method", ["GET / HTTP/1.1\r\nX: y\r\n\r\nGET", "GE T", "GÉT"])
async def test_method_cannot_smuggle_a_second_request(method: str) -> None:
    async with listening(answering("200 OK", b"")) as port:
        with pytest.raises(ValueError, match="can't be sent"):
            await http(CheckSpec(http=f"http://127.0.0.1:{port}/", method=method), NETWORK)


async def test_target_without_a_host_means_localhost() -> None:
    async with listening(answering("200 OK", b"")) as port:
        assert (await http(CheckSpec(http=f"http://:{port}/"), NETWORK)).status == "passing"
        assert (await tcp(CheckSpec(tcp=f":{port}"), NETWORK)).status == "passing"
        with pytest.raises(ValueError, match="brackets"):
            await tcp(CheckSpec(tcp=f"::1:{port}"), NETWORK)
    with pytest.raises(ValueError, match=r"^h has no host, or no port"):
        await tcp(CheckSpec(tcp="h"), NETWORK)


async def test_redirect_to_another_host_gets_no_credentials() -> None:
    seen: list[str] = []
    async with listening(answering("200 OK", b"moved", seen=seen)) as there:
        head = f"Location: http://127.0.0.1:{there}/new\r\n"
        async with listening(answering("302 Found", head=head)) as here:
            url = f"http://127.0.0.1:{here}/old"
            spec = CheckSpec(
                http=url, method="POST", body="x", headers={"Authorization": "secret"}, follow_redirects=True
            )
            outcome = await http(spec, NETWORK)
    assert outcome == ("passing", f"HTTP POST {url}: 200 OK Output: "), "the body from another host may be confidential"
    assert seen[0].startswith("GET /new ")
    assert "secret" not in seen[0], "it was meant for the first host"


@pytest.mark.parametrize("path", ["/ü", "/%C3%BC"])
async def test_redirect_keeps_the_bytes_of_its_location(path: str) -> None:
    """nginx 1.22 does not percent-encode the location of `return 302 /ü`."""
    seen: list[str] = []
    async with listening(answering("302 Moved Temporarily", head=f"Location: {path}\r\n", seen=seen)) as port:
        await http(CheckSpec(http=f"http://127.0.0.1:{port}/", follow_redirects=True), NETWORK)
    assert seen[1].startswith("GET /%C3%BC ")


async def test_redirect_loop_fails() -> None:
    seen: list[str] = []
    async with listening(answering("307 Again", head="Location: /\r\n", seen=seen)) as port:
        outcome = await http(CheckSpec(http=f"http://127.0.0.1:{port}/", follow_redirects=True), NETWORK)
    assert outcome.status == "critical"
    assert len(seen) == 1 + MAX_REDIRECTS


async def test_refused_connection_fails_the_check() -> None:
    with refusing() as port:
        refused = rf"dial tcp 127\.0\.0\.1:{port}: connect: connection refused"
        with pytest.raises(ConnectionRefusedError, match=refused):
            await http(CheckSpec(http=f"http://127.0.0.1:{port}/"), NETWORK)
        with pytest.raises(ConnectionRefusedError):
            await tcp(CheckSpec(tcp=f"127.0.0.1:{port}"), NETWORK)


# --- TLS --------------------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def secured(certificate: Path) -> AsyncIterator[int]:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, certificate.with_name("key.pem"))
    async with listening(answering("200 OK"), tls=context) as port:
        yield port


def settings(certificate: Path) -> Iterator[tuple[dict[str, object], bool]]:
    yield {}, False
    yield {"tls_skip_verify": True}, True
    yield {"tls_ca_file": str(certificate)}, False
    yield {"tls_ca_file": str(certificate), "tls_server_name": "web.example"}, True
    yield {"tls_ca_file": str(certificate), "tls_server_name": "other.example"}, False


async def test_certificate_verification_follows_the_check_settings(certificate: Path) -> None:
    for given, valid in settings(certificate):
        async with secured(certificate) as port:
            given["timeout_ms"] = 60_000
            specs = {
                http: CheckSpec(http=f"https://127.0.0.1:{port}/", **given),
                tcp: CheckSpec(tcp=f"127.0.0.1:{port}", tls=True, **given),
            }
            for probe, spec in specs.items():
                with contextlib.nullcontext() if valid else pytest.raises(ssl.SSLCertVerificationError):
                    assert (await probe(spec, NETWORK)).status == "passing", given


def test_ca_file_must_be_a_regular_file() -> None:
    with pytest.raises(OSError, match="/dev/zero is not a regular file"):
        tls_context(CheckSpec(tls_ca_file="/dev/zero"), "", CheckSettings())


async def test_tcp_check_with_tls_is_critical_against_a_plain_port() -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 mail\r\n")

    async with listening(greet) as port:
        with pytest.raises(ssl.SSLError):
            await tcp(CheckSpec(tcp=f"127.0.0.1:{port}", tls=True), NETWORK)


# --- name resolution and link-local addresses ---


class FakeGetaddrinfo:
    """Replaces `socket.getaddrinfo`. It resolves the names in `known`, and hangs for the name `silent`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, known: dict[str, list[str]], silent: str = "") -> None:
        self.lookups: list[str] = []
        self.answer = threading.Event()
        real = socket.getaddrinfo

        def look_up(host: str, port: int, *further: Any, **named: Any) -> Any:
            try:
                return real(host, port, socket.AF_UNSPEC, socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
            except OSError:
                if named.get("flags"):
                    raise
            self.lookups.append(host)
            if host == silent:
                self.answer.wait(100)
                raise OSError("no name server answered")
            return [info for ip in known[host] for info in real(ip, port, type=socket.SOCK_STREAM)]

        monkeypatch.setattr(socket, "getaddrinfo", look_up)


@pytest.mark.parametrize(
    "host",
    [
        "169.254.169.254",
        "fe80::1",
        "::ffff:169.254.169.254",
        "::169.254.169.254",
        "64:ff9b::169.254.169.254",  # NAT64
        "2002:a9fe:a9fe::1",  # 6to4
        "169.254.43518",
        "2852039166",
        "0xa9fea9fe",
        "\uff11\uff16\uff19.254.169.254",  # full-width digits
    ],
)
def test_link_local_address_is_detected_in_every_notation(host: str) -> None:
    assert [is_link_local(address) for address in numeric(host, 80)] == [True]


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "127.1", "2130706433", "::1", "10.0.0.1", "::ffff:10.0.0.1", "64:ff9b::10.0.0.1"]
)
def test_other_addresses_are_not_link_local(host: str) -> None:
    assert [is_link_local(address) for address in numeric(host, 80)] == [False]


def test_link_local_addresses_of_a_name_are_filtered_out() -> None:
    addresses = numeric("169.254.1.1", 80) + numeric("10.0.0.1", 80)
    assert without_link_local("web", addresses) == numeric("10.0.0.1", 80)
    with pytest.raises(PermissionError, match=r"web is a link-local address; checks\.allow_link_local is false"):
        without_link_local("web", addresses[:1])


@pytest.mark.parametrize("allowed", [True, False])
async def test_http_check_requires_public_addresses_unless_allowed(allowed: bool) -> None:

    class RecordingNetwork(Network):
        def connect(self, *target: Any, public_only: bool = False, **how: Any) -> Any:
            raise ConnectionError(f"{target[0]} guarded: {public_only}")

    with pytest.raises(ConnectionError, match=f"web guarded: {not allowed}"):
        await http(CheckSpec(http="http://web/"), RecordingNetwork(allow_link_local=allowed))


async def test_unresponsive_name_server_delays_only_its_own_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    names = FakeGetaddrinfo(monkeypatch, {"here": ["127.0.0.1"]}, silent="away")
    network = Network(allow_link_local=False)
    async with listening(answering("200 OK")) as port:
        waiting = [asyncio.create_task(tcp(CheckSpec(tcp="away:1"), network)) for _ in range(100)]
        await eventually(lambda: "away" in names.lookups)
        for host in ("127.0.0.1", "localhost", "here"):
            async with asyncio.timeout(60):
                assert (await tcp(CheckSpec(tcp=f"{host}:{port}"), network)).status == "passing"
        assert names.lookups == ["away", "here"], "concurrent lookups of a name are shared"
        assert not any(task.done() for task in waiting)
        names.answer.set()
        errors = await asyncio.gather(*waiting, return_exceptions=True)
        assert {str(error) for error in errors} == {"no name server answered"}


async def test_abandoned_lookup_leaves_no_state(monkeypatch: pytest.MonkeyPatch) -> None:
    names = FakeGetaddrinfo(monkeypatch, {}, silent="away")
    network = Network(allow_link_local=False)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await network.addresses("away", 1)
    names.answer.set()
    await eventually(lambda: not network._lookups._running)


async def test_threads_are_bounded() -> None:
    release = threading.Event()
    threads = Threads(maximum=2)
    waiting = [asyncio.create_task(threads.call(release.wait, 100 + number)) for number in range(2)]
    await eventually(lambda: len(threads._running) == 2)
    with pytest.raises(OSError, match="2 other DNS lookups"):
        await threads.call(release.wait, 1)
    release.set()
    assert await asyncio.gather(*waiting) == [True, True]
    assert await threads.call(release.wait, 1)


async def test_each_address_of_a_name_is_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    FakeGetaddrinfo(monkeypatch, {"both": ["::1", "127.0.0.1"], "lost": ["127.0.0.2", "127.0.0.1"]})
    network = Network(allow_link_local=False)
    async with listening(answering("200 OK")) as port:
        outcome = await tcp(CheckSpec(tcp=f"both:{port}"), network)
    assert outcome == ("passing", f"TCP connect both:{port}: Success")
    with refusing("") as port:
        refused = rf"tcp 127\.0\.0\.2:{port}: .*; dial tcp 127\.0\.0\.1:{port}: connect: connection refused"
        with pytest.raises(ConnectionRefusedError, match=refused):
            await tcp(CheckSpec(tcp=f"lost:{port}"), network)


async def test_self_connected_socket_is_not_a_server() -> None:
    real = socket.socket.connect_ex

    def from_the_same_port(self: socket.socket, to: Any) -> int:
        self.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.bind(to)
        return real(self, to)

    with pytest.MonkeyPatch.context() as patch, refusing() as port:
        patch.setattr(socket.socket, "connect_ex", from_the_same_port, raising=False)
        with pytest.raises(ConnectionRefusedError):
            await connected_socket(Address(socket.AF_INET, ("127.0.0.1", port)), socket.SOCK_STREAM)
