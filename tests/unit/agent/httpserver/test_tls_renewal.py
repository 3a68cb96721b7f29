"""Renewed TLS files are loaded without SIGHUP."""

import asyncio
import logging
import os
import ssl
import threading
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from coordd_agent.httpserver import tls
from coordd_agent.httpserver.tls import Certificates
from coordd_agent.settings import TlsSettings
from coordd_cli.access.certificates import Written, create_authority, create_certificate
from tests.support.waiting import TIMEOUT_S, eventually

OLD, NEW = {"old.example"}, {"new.example"}


class Files:
    """The agent's certificate for old.example, and a renewed one for new.example at other paths."""

    def __init__(self, directory: Path) -> None:
        self.authority = create_authority(directory, "ca", 400)
        self.used, self.renewed = self.issue("old", 100), self.issue("new", 200)
        self.certificates = Certificates(TlsSettings(cert_file=self.used.certificate, key_file=self.used.key))

    def issue(self, name: str, days: int) -> Written:
        directory = self.authority.key.parent
        return create_certificate(self.authority, directory, name, days, [f"{name}.example"], [], client=False)

    def renew(self) -> None:
        overwrite(self.used.certificate, self.renewed.certificate.read_bytes())
        overwrite(self.used.key, self.renewed.key.read_bytes())

    async def poll(self, times: int = 2) -> frozenset[str]:
        for _ in range(times):
            await self.certificates.poll()
        return self.certificates.names


def overwrite(file: Path, content: bytes) -> None:
    """Change a file, but neither its inode nor its modification time."""
    before = file.stat()
    file.write_bytes(content)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.fixture
def files(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Files:
    caplog.set_level(logging.WARNING)
    return Files(tmp_path)


async def test_names_and_expiry_follow_overwritten_files(files: Files, caplog: pytest.LogCaptureFixture) -> None:
    before = files.certificates.expires_at
    files.renew()
    assert await files.poll() == NEW
    assert before is not None
    assert files.certificates.expires_at == pytest.approx(before + 100 * 86_400, abs=3600)
    assert not caplog.messages
    files.renewed = files.issue("short", 10)
    files.renew()
    await files.poll(5)
    assert caplog.text.count("expires in 9 days") == 1


async def test_unchanged_files_keep_the_context_and_its_sessions(files: Files) -> None:
    def current() -> ssl.SSLContext:
        return files.certificates.context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True).context

    before = current()
    files.used.certificate.touch()
    await files.poll(3)
    assert current() is before


async def test_files_written_in_quick_succession_cause_no_warning(
    files: Files, caplog: pytest.LogCaptureFixture
) -> None:
    overwrite(files.used.certificate, files.renewed.certificate.read_bytes())
    assert await files.poll(1) == OLD
    files.renew()
    assert await files.poll() == NEW
    assert not caplog.messages


@pytest.mark.parametrize("damage", ["mismatched", "empty", "truncated", "missing", "pipe", "encrypted"])
async def test_unusable_key_is_logged_once_and_loaded_when_fixed(
    files: Files, caplog: pytest.LogCaptureFixture, damage: str
) -> None:
    file, old_key, key = files.used.key, files.used.key.read_bytes(), files.renewed.key.read_bytes()
    encrypted = serialization.load_pem_private_key(key, None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"secret")
    )
    contents = {"mismatched": old_key, "empty": b"", "truncated": key[:100], "encrypted": encrypted}
    files.renew()
    for warnings, names in ((1, OLD), (2, NEW)):
        file.unlink()
        if damage == "pipe":
            os.mkfifo(file)
        elif damage in contents:
            file.write_bytes(contents[damage])
        assert await files.poll(5) == names
        assert len(caplog.messages) == warnings
        assert f"key_file {file} can't be used" in caplog.messages[-1]
        files.renewed.key.replace(file)
        files.renewed.key.write_bytes(key)
        assert await files.poll() == NEW


async def test_chain_that_ends_within_a_certificate_is_not_loaded(files: Files) -> None:
    leaf, issuer = files.renewed.certificate.read_bytes(), files.authority.certificate.read_bytes()
    files.renew()
    for size in (*range(1, 40), 200, *range(len(issuer) - 30, len(issuer) - 1)):
        overwrite(files.used.certificate, leaf + issuer[:size])
        assert await files.poll() == OLD, size
    overwrite(files.used.certificate, leaf + issuer)
    assert await files.poll() == NEW


@pytest.mark.parametrize("meanwhile", ["reload", "write"])
async def test_slow_load_neither_blocks_the_loop_nor_undoes_a_later_change(
    files: Files, monkeypatch: pytest.MonkeyPatch, meanwhile: str
) -> None:
    loaded, proceed, create = threading.Event(), threading.Event(), tls._create_context

    def slow(settings: TlsSettings) -> ssl.SSLContext:
        context = create(settings)
        if not loaded.is_set():
            loaded.set()
            assert proceed.wait(TIMEOUT_S)
        return context

    monkeypatch.setattr(tls, "_create_context", slow)
    files.renew()
    polling = asyncio.create_task(files.poll())
    await eventually(loaded.is_set)
    files.renewed = files.issue("last", 100)
    if meanwhile == "reload":
        files.certificates.reload(TlsSettings(cert_file=files.renewed.certificate, key_file=files.renewed.key))
    else:
        files.renew()
    proceed.set()
    assert await polling != NEW
    assert await files.poll() == {"last.example"}
