"""Checks of services that require a client certificate or older ciphers."""

import asyncio
import shutil
import ssl
import sysconfig
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health, health_pb2_grpc

from coordd.errors import ConfigError
from coordd.messages.check import CheckSpec
from coordd_agent.checks import http2, tls
from coordd_agent.checks.http import http
from coordd_agent.checks.network import Network, tcp
from coordd_agent.checks.tls import require_usable
from coordd_agent.settings import CheckSettings
from tests.support.certificates import self_sign
from tests.support.check_targets import answering, listening
from tests.support.waiting import eventually

OPTIONS = {"tls_server_name": "web.example", "timeout_ms": 60_000}


def settings(certificate: Path) -> CheckSettings:
    return CheckSettings(
        tls_cert_file=certificate, tls_key_file=certificate.with_name("key.pem"), tls_ca_file=certificate
    )


def requiring(certificate: Path) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificate)
    context.load_cert_chain(certificate, certificate.with_name("key.pem"))
    context.verify_mode = ssl.CERT_REQUIRED
    return context


@pytest.fixture
def grpc_server(certificate: Path) -> Iterator[str]:
    server = grpc.server(ThreadPoolExecutor(1))
    health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
    pair = certificate.with_name("key.pem").read_bytes(), certificate.read_bytes()
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair], pair[1], require_client_auth=True))
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


async def test_http_check_presents_the_certificate_that_is_in_the_file_now(certificate: Path, tmp_path: Path) -> None:
    own = tmp_path / "cert.pem"
    self_sign(own, tmp_path / "key.pem", "other.example", "other.example")
    network = Network(False, settings(own))
    async with listening(answering("200 OK"), tls=requiring(certificate)) as port:
        spec = CheckSpec(http=f"https://127.0.0.1:{port}/", tls_ca_file=str(certificate), **OPTIONS)
        for refused in (Network(False), network):
            with pytest.raises((OSError, ValueError)):
                await http(spec, refused)
        for name in ("cert.pem", "key.pem"):
            shutil.copy(certificate.with_name(name), tmp_path / "new").replace(tmp_path / name)
        assert (await http(spec, network)).status == "passing"


async def test_grpc_and_h2ping_checks_present_the_certificate(certificate: Path, grpc_server: str) -> None:
    network = Network(False, settings(certificate))
    assert (await http2.grpc(CheckSpec(grpc=grpc_server, tls=True, **OPTIONS), network)).status == "passing"
    assert (await http2.h2ping(CheckSpec(h2ping=grpc_server, tls=True, **OPTIONS), network)).status == "passing"


async def test_tcp_check_presents_the_certificate(certificate: Path) -> None:
    presented = []

    async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        presented.append(writer.get_extra_info("peercert"))

    context = requiring(certificate)
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # in 1.3 the client's handshake ends before it is verified
    async with listening(record, tls=context) as port:
        spec = CheckSpec(tcp=f"127.0.0.1:{port}", tls=True, **OPTIONS)
        assert (await tcp(spec, Network(False, settings(certificate)))).status == "passing"
        await eventually(lambda: presented)
    assert "web.example" in str(presented[0])


def test_unusable_files_are_named(certificate: Path, tmp_path: Path) -> None:
    require_usable(settings(certificate))
    for key in (tmp_path / "missing.pem", certificate, tmp_path):
        with pytest.raises(ConfigError, match=rf"\[checks\].*{key}"):
            require_usable(CheckSettings(tls_cert_file=certificate, tls_key_file=key))
    assert [name for name, _ in CheckSettings(tls_cert_file=certificate).conflicts()] == ["tls_key_file"]


@pytest.fixture
def upstream_python(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give checks the ciphers of a Python that was built with the default options, as conda-forge's 3.12 is."""
    load = tls.load_trusted_cas  # type: ignore[attr-defined]

    def restrict(context: ssl.SSLContext, *paths: Any) -> None:
        context.set_ciphers("ECDH+AESGCM:ECDH+CHACHA20:ECDH+AES:DHE+AES:!aNULL:!eNULL:!aDSS:!SHA1:!AESCCM")
        load(context, *paths)

    monkeypatch.setattr(tls, "load_trusted_cas", restrict)
    monkeypatch.setitem(sysconfig.get_config_vars(), "PY_SSL_DEFAULT_CIPHERS", 1)
    tls._tls_context.cache_clear()
    yield
    tls._tls_context.cache_clear()


@pytest.mark.usefixtures("upstream_python")
@pytest.mark.parametrize(
    ("offered", "suffix"), [("ECDHE+AES256+SHA1", "-SHA"), ("ECDHE+SHA1:ECDHE+AES256+AESGCM", "-SHA384")]
)
async def test_older_ciphers_are_used_only_if_the_server_has_no_others(
    certificate: Path, offered: str, suffix: str
) -> None:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, certificate.with_name("key.pem"))
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(offered)
    async with listening(answering("200 OK"), tls=context) as port:
        spec = CheckSpec(tls_ca_file=str(certificate), **OPTIONS)
        async with Network(False).connect("127.0.0.1", port, spec, tls=True) as stream:
            assert stream.writer.get_extra_info("cipher")[0].endswith(suffix)
        with pytest.raises(ssl.SSLCertVerificationError):
            async with Network(False).connect("127.0.0.1", port, CheckSpec(**OPTIONS), tls=True):
                pass
