"""The limits on snapshots that are uploaded to an agent, and on the files that it reads."""

import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from coordd import limits
from coordd.backups import with_groups
from coordd.errors import ConfigError, StorageError
from coordd.limits.limit import GIB, Limit
from coordd_agent.httpserver.tls import Certificates
from coordd_agent.services.services_files import read_all
from coordd_agent.services.store import read_small
from coordd_agent.settings import TlsSettings
from tests.support.archives import header, meta, packed
from tests.support.costs import LARGE, memory_cap
from tests.unit.agent.consul.served import AclApi, ConsulApi

ZEROS = Path("/dev/zero")


class Case(NamedTuple):
    limit: Limit
    excess: str
    body: Callable[[], bytes] | None = None
    """A snapshot to upload, or None for a file in the data directory."""


CASES = (
    Case(limits.ARCHIVE_EXTRA, LARGE, lambda: packed(header("a", 3 * GIB, tarfile.GNUTYPE_LONGNAME))),
    Case(limits.BACKUP_UPLOAD_UNPACKED, LARGE, lambda: packed(meta(5 * GIB), header("state.bin", 5 * GIB))),
    Case(limits.BACKUP_UPLOAD, LARGE, lambda: bytes(limits.BACKUP_UPLOAD.size + 1)),
    Case(limits.AGENT_STATE_FILE, LARGE),
)


@pytest.mark.usefixtures("real_io")
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.limit.subject)
async def test_excess_is_refused(case: Case, consul: ConsulApi) -> None:
    if case.body is None:
        with memory_cap(), pytest.raises(StorageError, match=case.limit.too_large):
            read_small(ZEROS)
        return
    body = case.body()
    with memory_cap():
        response = await consul.put("/v1/snapshot", body)
    if case.limit is limits.BACKUP_UPLOAD:
        assert response.status == 413
    else:
        assert (response.status, response.text) == (500, f"failed to read snapshot file: {case.limit.too_large}")


@pytest.mark.usefixtures("real_io")
async def test_snapshot_is_not_unpacked_without_permission(acl_api: AclApi, monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[object] = []
    monkeypatch.setattr(with_groups, "read_backup", lambda *arguments: opened.append(arguments))
    assert (await ConsulApi(acl_api.cluster).put("/v1/snapshot", packed(meta(0)))).status == 403
    assert opened == []


def test_endless_certificate_is_refused() -> None:
    with memory_cap(), pytest.raises(ConfigError, match=limits.CERTIFICATE_FILE.too_large):
        Certificates(TlsSettings(cert_file=ZEROS, key_file=ZEROS))


@pytest.mark.parametrize(
    ("name", "text", "error"),
    [
        ("a.json", '{"service":' + "[" * 5000 + "]" * 5000 + "}", "nest"),
        ("a.hcl", '{"service":' + "[" * 5000 + "]" * 5000 + "}", "nest"),
        ("a.hcl", "service {" * 5000, "nest"),
        ("a.hcl", "service {" * 100 + "}" * 100, "nest"),
        ("a.toml", "[" + "services." * 5000 + "a]", "nest"),
        ("a.hcl", 'service { name = "a", port = 0x' + "f" * 5000 + "}", "a number exceeds"),
        ("a.hcl", 'service { name = "a", port = 1e999 }', "port"),
        ("a.json", '{"check": {"name": "a", "ttl": ' + "9" * 100 + "}}", "int64"),
    ],
    ids=range(8),
)
def test_excess_in_a_service_file_is_reported(tmp_path: Path, name: str, text: str, error: str) -> None:
    (tmp_path / name).write_text(text)
    with memory_cap():
        (reported,) = read_all([tmp_path / name]).errors.values()
    assert error in reported.lower()
