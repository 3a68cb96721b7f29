"""HTTPS with certificates from `coordctl tls`."""

import asyncio
import socket
import ssl
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import uvloop
from cryptography import x509

from coordd.errors import ConfigError
from coordd_agent.httpserver import server as server_module
from coordd_agent.httpserver import tls as tls_module
from coordd_agent.httpserver.server import HttpServer, bind
from coordd_agent.httpserver.tls import Certificates, warning
from coordd_agent.settings import HttpSettings, TlsSettings
from coordd_cli.access.certificates import Written, create_authority, create_certificate
from tests.support.certificates import self_sign
from tests.support.ports import own_ports
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.httpserver.echo import Echo


def issue(directory: Path, authority: Written, name: str, *, client: bool = False) -> Written:
    return create_certificate(authority, directory, name, 1, [] if client else ["localhost"], [], client=client)


def self_signed_rsa(directory: Path) -> Written:
    written = Written(directory / "rsa.pem", directory / "rsa-key.pem")
    self_sign(written.certificate, written.key, "rsa", "localhost", with_rsa=True)
    return written


def settings(certificate: Written, client_ca: Path | None = None) -> TlsSettings:
    return TlsSettings(
        address="127.0.0.1:0", cert_file=certificate.certificate, key_file=certificate.key, client_ca_file=client_ca
    )


async def ask(port: int, trusted: Path, own: Written | None = None) -> tuple[str, str]:
    """Send a request, and return the status line and the common name of the server's certificate."""
    context = ssl.create_default_context(cafile=str(trusted))
    if own is not None:
        context.load_cert_chain(own.certificate, own.key)
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname="localhost")
    try:
        writer.write(b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        line = (await reader.readline()).decode().strip()
        subject = writer.get_extra_info("peercert")["subject"]
        return line, subject[0][0][1]
    finally:
        writer.transport.abort()


async def is_accepted(port: int, trusted: Path, own: Written | None) -> bool:
    """Send a request, since with TLS 1.3 a client learns of its rejection only after the handshake."""
    try:
        line, _ = await ask(port, trusted, own)
    except ssl.SSLError, ConnectionError:
        return False
    return bool(line)


async def test_client_certificates_are_verified_and_the_server_certificate_is_reloaded(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    authority, other = create_authority(tmp_path, "ours", 1), create_authority(tmp_path / "other", "theirs", 1)
    server, ann = issue(tmp_path, authority, "h1"), issue(tmp_path, authority, "ann", client=True)
    eve = issue(tmp_path / "other", other, "eve", client=True)
    tls = settings(server, authority.certificate)
    certificates = Certificates(tls)
    port = own_ports(1)[0]
    async with HttpServer(Echo(), HttpSettings(), bind(f"127.0.0.1:{port}"), certificates.context):
        assert await ask(port, authority.certificate, ann) == ("HTTP/1.1 200 OK", "h1")
        with pytest.raises(ssl.SSLCertVerificationError):
            await ask(port, other.certificate, ann)
        for untrusted in (None, eve, server):
            assert not await is_accepted(port, authority.certificate, untrusted)

        renewed = issue(tmp_path, authority, "h1-renewed")
        renewed.certificate.replace(server.certificate)
        with pytest.raises(ConfigError, match="can't be used"):
            certificates.reload()  # the key is still the old one
        assert (await ask(port, authority.certificate, ann))[1] == "h1"
        renewed.key.replace(server.key)
        certificates.reload()
        assert (await ask(port, authority.certificate, ann))[1] == "h1-renewed"


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
@pytest.mark.parametrize(
    ("version", "alert"),
    [(ssl.TLSVersion.TLSv1_2, "ALERT_HANDSHAKE_FAILURE"), (ssl.TLSVersion.TLSv1_3, "ALERT_CERTIFICATE_REQUIRED")],
)
def test_client_without_a_certificate_gets_an_alert(
    tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop], version: ssl.TLSVersion, alert: str
) -> None:
    authority = create_authority(tmp_path, "ours", 1)
    certificates = Certificates(settings(issue(tmp_path, authority, "h1"), authority.certificate))
    context = ssl.create_default_context(cafile=str(authority.certificate))
    context.maximum_version = version
    address, request = ("127.0.0.1", own_ports(1)[0]), b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"

    def connect() -> None:
        with socket.create_connection(address, timeout=60) as plain:
            with (
                pytest.raises(ssl.SSLError, match=alert),
                context.wrap_socket(plain.dup(), server_hostname="localhost") as secure,
            ):
                secure.recv(1)
            plain.sendall(request)
            assert plain.recv(1) == b"", "a client that ignores the alert is disconnected"

    async def main() -> None:
        async with HttpServer(Echo(), HttpSettings(), bind(f"127.0.0.1:{address[1]}"), certificates.context):
            await asyncio.to_thread(connect)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())


def test_unusable_file_is_named_in_the_error(tmp_path: Path) -> None:
    authority = create_authority(tmp_path, "ours", 1)
    server = issue(tmp_path, authority, "h1")
    tls = settings(server, authority.certificate)
    server.key.rename(tmp_path / "moved")
    with pytest.raises(ConfigError, match=rf"^http\.tls\.key_file {server.key} can't be used: No such file"):
        Certificates(tls)
    (tmp_path / "moved").rename(server.key)
    authority.certificate.write_text("nothing")
    with pytest.raises(ConfigError, match=rf"^http\.tls\.client_ca_file {authority.certificate} can't be used"):
        Certificates(tls)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_reload_locks_out_clients_of_the_old_ca(tmp_path: Path, version: ssl.TLSVersion) -> None:
    """The test runs on asyncio and on uvloop, and includes resumed TLS sessions."""
    (tmp_path / "new").mkdir()
    old, new = create_authority(tmp_path, "old", 1), create_authority(tmp_path / "new", "new", 1)
    server = issue(tmp_path, old, "h1")
    ann, bob = issue(tmp_path, old, "ann", client=True), issue(tmp_path / "new", new, "bob", client=True)
    clients = {}
    for client in (ann, bob):
        clients[client] = ssl.create_default_context(cafile=str(old.certificate))
        clients[client].load_cert_chain(client.certificate, client.key)
        clients[client].maximum_version = version

    def status(
        port: int, client: Written, session: ssl.SSLSession | None = None
    ) -> tuple[bytes, ssl.SSLSession | None]:
        try:
            with (
                socket.create_connection(("127.0.0.1", port), timeout=60) as plain,
                clients[client].wrap_socket(plain, server_hostname="localhost", session=session) as secure,
            ):
                secure.sendall(b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
                return secure.recv(12), secure.session
        except ssl.SSLError, ConnectionError:
            return b"", None

    async def play() -> None:
        certificates = Certificates(settings(server, old.certificate))
        port = own_ports(1)[0]
        async with HttpServer(Echo(), HttpSettings(), bind(f"127.0.0.1:{port}"), certificates.context):
            answer, session = await asyncio.to_thread(status, port, ann)
            assert answer == b"HTTP/1.1 200"
            assert (await asyncio.to_thread(status, port, bob))[0] == b""
            certificates.reload(settings(server, new.certificate))
            assert (await asyncio.to_thread(status, port, ann))[0] == b""
            assert (await asyncio.to_thread(status, port, ann, session))[0] == b""
            assert (await asyncio.to_thread(status, port, bob))[0] == b"HTTP/1.1 200"

    for loop in (asyncio.new_event_loop, uvloop.new_event_loop):
        with asyncio.Runner(loop_factory=loop) as runner:
            runner.run(play())


async def test_reload_may_change_the_key_type(tmp_path: Path) -> None:
    authority = create_authority(tmp_path, "ours", 1)
    first = issue(tmp_path, authority, "h1")
    rsa = self_signed_rsa(tmp_path)
    certificates = Certificates(settings(first))
    port = own_ports(1)[0]
    async with HttpServer(Echo(), HttpSettings(), bind(f"127.0.0.1:{port}"), certificates.context):
        assert (await ask(port, authority.certificate))[1] == "h1"
        certificates.reload(settings(rsa))
        assert (await ask(port, rsa.certificate))[1] == "rsa"
        certificates.reload(settings(first))
        assert (await ask(port, authority.certificate))[1] == "h1"


@pytest.mark.parametrize("more", [0, 2])
async def test_silent_connections_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, more: int) -> None:
    """`more` is the number of extra connections for management tokens."""
    monkeypatch.setattr(server_module, "MANAGEMENT_CONNECTIONS", more)
    monkeypatch.setattr(server_module, "DEADLINE_CHECK_S", 0.01)
    monkeypatch.setattr(server_module, "FIRST_REQUEST_TIMEOUT_S", 600.0)
    monkeypatch.setattr(server_module, "HANDSHAKE_S", 600.0)
    authority = create_authority(tmp_path, "ours", 1)
    certificates = Certificates(settings(issue(tmp_path, authority, "h1")))
    port = own_ports(1)[0]
    async with HttpServer(
        Echo(), HttpSettings(connections=16), bind(f"127.0.0.1:{port}"), certificates.context
    ) as server:
        silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(16 + more)]
        await eventually(lambda: len(server) == 16 + more)
        reader, last = await asyncio.open_connection("127.0.0.1", port)
        assert await reader.read() == b""
        assert len(server) <= 16 + more
        for connection in server._connections:
            assert connection.deadline <= time.monotonic() + 600
            connection.deadline = 0.0
        for reader, _ in silent:
            assert await reader.read() == b"", "the handshake has timed out"
        await eventually(lambda: not len(server))
        assert (await ask(port, authority.certificate))[0] == "HTTP/1.1 200 OK"
        for writer in (last, *(writer for _, writer in silent)):
            writer.close()


def test_certificate_that_expires_soon_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority = create_authority(tmp_path, "ours", 400)

    def valid_for(name: str, days: int, client_ca: Path | None = None) -> TlsSettings:
        return settings(create_certificate(authority, tmp_path, name, days, ["localhost"], [], client=False), client_ca)

    certificates = Certificates(valid_for("long", 31))
    assert not caplog.messages
    assert certificates.expires_at is not None
    assert abs(certificates.expires_at - time.time() - 31 * 86_400) < 600
    certificates.reload(valid_for("short", 30))
    assert [line for line in caplog.messages if "expires in 29 days" in line]
    caplog.clear()
    (tmp_path / "old").mkdir()
    old = create_authority(tmp_path / "old", "old", 2)
    certificates.reload(valid_for("other", 300, old.certificate))
    assert [line for line in caplog.messages if "expires in" in line], "every client would be rejected"
    caplog.clear()
    both = tmp_path / "both.pem"
    both.write_bytes(old.certificate.read_bytes() + authority.certificate.read_bytes())
    certificates.reload(valid_for("last", 300, both))
    assert not caplog.messages, "one of several CAs may expire"


@pytest.mark.parametrize(
    ("days", "text"),
    [
        (None, ""),
        (30.1, ""),
        (29.9, "in 29 days"),
        (2, "in 2 days"),
        (1.5, "in 36 hours"),
        (0, "expired"),
        (-9, "expired"),
    ],
)
def test_expiry_warning_has_the_time_left(days: float | None, text: str) -> None:
    message = warning(None if days is None else 1e9 + days * 86_400, now=1e9)
    assert text in message
    assert bool(text) == bool(message)


async def test_expiry_warning_is_repeated(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_module, "REMIND_S", 0.01)
    certificates = Certificates(settings(issue(tmp_path, create_authority(tmp_path, "ours", 1), "h1")))
    reminder = asyncio.create_task(certificates.remind())
    await eventually(lambda: len(caplog.messages) > 2)
    reminder.cancel()


async def test_web_ui_reports_an_expiring_certificate(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (await consul.get("/ui/notices.json")).json == []
    for left_ms, notice in ((40 * 86_400_000, []), (0, ["a certificate of this agent's HTTPS has expired"])):
        monkeypatch.setattr(consul.agent, "metrics", lambda left_ms=left_ms: {"certificate_expires_ms": left_ms})
        assert (await consul.get("/ui/notices.json")).json == notice


def test_missing_and_existing_files_are_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="coordctl tls cert create"):
        Certificates(TlsSettings(address="127.0.0.1:0"))
    with pytest.raises(ConfigError, match="`coordctl tls ca create` comes first"):
        issue(tmp_path, Written(tmp_path / "ca.pem", tmp_path / "ca-key.pem"), "h1")
    authority = create_authority(tmp_path, "ours", 1)
    assert authority.key.stat().st_mode & 0o777 == 0o600
    with pytest.raises(ConfigError, match=r"ca-key\.pem can't be made"):
        create_authority(tmp_path, "ours", 1)


def test_address_as_host_name_is_certified_as_an_address(tmp_path: Path) -> None:
    """Clients never compare an IP address with a certificate's DNS names."""
    authority = create_authority(tmp_path, "ours", 1)
    names = ["10.0.0.21", "h1", "10.0.0.22"]
    written = create_certificate(authority, tmp_path, names[0], 1, names, ["::1", "10.0.0.21"], client=False)
    extensions = x509.load_pem_x509_certificate(written.certificate.read_bytes()).extensions
    alt_names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert list(map(str, alt_names.get_values_for_type(x509.IPAddress))) == ["::1", "10.0.0.21", "10.0.0.22"]
    assert alt_names.get_values_for_type(x509.DNSName) == names


def test_too_long_common_name_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="1 to 64 bytes"):
        create_authority(tmp_path, "x" * 65, 1)
    with pytest.raises(ConfigError, match="1 to 64 bytes"):
        issue(tmp_path, create_authority(tmp_path, "x" * 64, 1), "x" * 65)


@pytest.mark.parametrize("name", ["", "..", "../h1", "a b", "h1\n", "-h1", "h1..lan", "*.*.lan"])
def test_invalid_host_name_gets_no_certificate(tmp_path: Path, name: str) -> None:
    authority = create_authority(tmp_path, "ours", 1)
    with pytest.raises(ConfigError, match=r"not a valid host name|name of the files"):
        create_certificate(authority, tmp_path, name, 1, [name], [], client=False)
    assert len(list(tmp_path.iterdir())) == 2
    wild = create_certificate(authority, tmp_path, "Ann Other", 1, ["*.lan", "xn--bcher-kva.example"], [], client=True)
    assert wild.certificate.exists()
