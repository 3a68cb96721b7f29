"""Checks, listeners, the library and auth methods trust the same certificates."""

import asyncio
import contextlib
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from coordd.access import trusted_cas
from coordd.access.jwks import fetch_keys
from coordd.access.key_sources import JWKS_URL, FetchError, KeySource
from coordd.client import AsyncHttpClient, HttpClient, Tls
from coordd.errors import CoorddError
from coordd.messages.check import CheckSpec
from coordd_agent.checks.http import http
from coordd_agent.checks.network import Network
from coordd_agent.httpserver.tls import Certificates
from coordd_agent.settings import TlsSettings
from tests.support.certificates import issue
from tests.support.check_targets import answering, listening

Connect = Callable[[int, Path, str], Awaitable[object]]
"""Sends a request to a port, with a CA file and a server name."""


@pytest.fixture
def cas(tmp_path: Path) -> dict[str, Path]:
    root = issue(tmp_path / "root.pem", None)
    return {"root": root, "own": issue(tmp_path / "own.pem", root), "other": issue(tmp_path / "other.pem", root)}


async def check(port: int, ca: Path, name: str) -> None:
    await http(CheckSpec(http=f"https://127.0.0.1:{port}/", tls_ca_file=str(ca), tls_server_name=name), Network(False))


async def library(port: int, ca: Path, name: str) -> None:
    with HttpClient(f"https://127.0.0.1:{port}", tls=Tls(ca, server_name=name)) as client:
        await asyncio.to_thread(client.servers)


async def async_library(port: int, ca: Path, name: str) -> None:
    async with AsyncHttpClient(f"https://127.0.0.1:{port}", tls=Tls(ca, server_name=name)) as client:
        await client.servers()


async def auth_method(port: int, ca: Path, name: str) -> None:
    await asyncio.to_thread(lambda: fetch_keys(KeySource(JWKS_URL, f"https://localhost:{port}/", ca.read_text())))


@pytest.mark.parametrize("connect", [check, library, async_library, auth_method])
@pytest.mark.parametrize("ca", ["root", "own", "other"])
async def test_client_trusts_any_ca_in_the_chain(connect: Connect, ca: str, cas: dict[str, Path]) -> None:
    server = issue(cas["own"].with_name("server.pem"), cas["own"], "localhost")
    assert await is_trusted(server, connect, cas[ca], "localhost") == (ca != "other")


@pytest.mark.parametrize("variable", ["", "SSL_CERT_FILE", "SSL_CERT_DIR"])
def test_system_cas_are_trusted_unless_a_variable_replaces_them(
    variable: str, cas: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    """OpenSSL's defaults are not the system's in a Python that brings its own OpenSSL."""
    monkeypatch.setattr(trusted_cas, "_SYSTEM_BUNDLES", (str(cas["root"].with_name("absent")), str(cas["root"])))
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    if variable:
        monkeypatch.setenv(variable, str(cas["root"].with_name("absent")))
    loaded, expected = (ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) for _ in range(2))
    trusted_cas.load_trusted_cas(loaded)
    expected.load_verify_locations(cas["root"])
    (root,) = expected.get_ca_certs(binary_form=True)
    assert (root in loaded.get_ca_certs(binary_form=True)) == (not variable)


@pytest.mark.parametrize("certified", ["web.example", "web.example.", "db.example"])
async def test_server_name_of_a_check_may_end_with_a_dot(certified: str, cas: dict[str, Path]) -> None:
    server = issue(cas["own"].with_name("server.pem"), cas["own"], certified)
    assert await is_trusted(server, check, cas["root"], "web.example.") == (certified != "db.example")


async def is_trusted(server: Path, connect: Connect, ca: Path, name: str) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(server, server.with_suffix(".key"))
    requests: list[str] = []
    async with listening(answering("403 Forbidden", seen=requests), tls=context) as port:
        with contextlib.suppress(OSError, CoorddError, FetchError):
            await connect(port, ca, name)
    return bool(requests)


@pytest.mark.parametrize("ca", ["root", "own", "other"])
async def test_listener_trusts_any_ca_in_the_chain(ca: str, cas: dict[str, Path]) -> None:
    both = issue(cas["own"].with_name("both.pem"), cas["own"], "localhost")
    key = both.with_suffix(".key")
    certificates = Certificates(TlsSettings(cert_file=both, key_file=key, client_ca_file=cas[ca]))
    requests: list[str] = []
    async with listening(answering("403 Forbidden", seen=requests), tls=certificates.context) as port:
        tls = Tls(cas["root"], cert_file=both, key_file=key, server_name="localhost")
        async with AsyncHttpClient(f"https://127.0.0.1:{port}", tls=tls) as client:
            with contextlib.suppress(CoorddError):
                await client.servers()
    assert bool(requests) == (ca != "other")
