"""Tests the audit log's lines and its file."""

import errno
import json
import os
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from coordd.errors import ConfigError
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.archive import FollowLog
from coordd.messages.client import Read, RemoveServersRequest
from coordd.messages.codec import wrap_for_forwarding
from coordd.processes.audit_file import AuditFile, AuditSettings, open_audit, require_writable
from coordd.server.requests.audit import Audit
from tests.support.posix_acl import ACCESS, DEFAULT, NAMED_READER
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer
from tests.unit.server.acl_setup import ROOT, SECRETS, USER, secured


def audited(make_server: MakeServer, lines: list[bytes], *, reads: bool = False) -> Any:
    server = secured(make_server)
    server.clients.api._audit = Audit(lines.append, reads=reads)
    return server


def take_records(lines: list[bytes]) -> list[dict[str, Any]]:
    records = [json.loads(line) for line in lines]
    lines.clear()
    return [
        {name: value for name, value in record.items() if name not in ("time", "index", "targets")}
        for record in records
    ]


def test_ttl_is_logged_without_the_date_that_the_leader_ignores(make_server: MakeServer) -> None:
    lines: list[bytes] = []
    audited(make_server, lines).request(write(c.KvPut("mine/a", b"", ttl_ms=5_000, expires_at=1)), token=USER)
    assert [record["about"] for record in take_records(lines)] == ["key='mine/a' value=<0 bytes> flags=0 ttl_ms=5000"]


def test_beginning_and_ending_a_drain_are_logged_differently(make_server: MakeServer) -> None:
    lines: list[bytes] = []
    server = audited(make_server, lines)
    server.write_all(c.SetDrain("n1", "web1", ""), c.SetDrain("n1", "web1"), token=ROOT)
    target = {"op": "SetDrain", "node": "n1", "service_id": "web1"}
    assert [json.loads(line)["targets"] for line in lines] == [[target]] * 2
    assert [(record["accessor"], record["about"]) for record in take_records(lines)] == [
        ("root", "node='n1' service_id='web1' reason=''"),
        ("root", "node='n1' service_id='web1' reason=None"),
    ]


def test_changes_and_denials_are_logged_with_caller_and_request(make_server: MakeServer) -> None:
    lines: list[bytes] = []
    server = audited(make_server, lines)
    server.request(write(c.KvPut("mine/a", b"a value")), token=USER)
    server.request(write(c.KvPut("mine/a", b"a value", cas=1)), token=USER)
    server.request(write(c.KvPut("other/a", b"a value")), token=USER)
    server.request(Read(q.KvGet("other/a")), token=USER)
    server.request(Read(q.KvGet("mine/a")), token=USER)
    server.request(RemoveServersRequest(("s2",)), token="guess")
    output = "".join(map(bytes.decode, lines))
    assert not any(secret in output for secret in (*SECRETS, "guess", "a value"))
    user = {"accessor": "user", "source": "10.9.9.9"}
    lacks = "permission denied: token with AccessorID 'user' lacks permission"
    put = "key='{}' value=<7 bytes> flags=0"
    assert take_records(lines) == [
        {**user, "request": "KvPut", "about": put.format("mine/a"), "outcome": "done"},
        {**user, "request": "KvPut", "about": f"{put.format('mine/a')} cas=1", "outcome": "refused"},
        {
            **user,
            "request": "KvPut",
            "about": put.format("other/a"),
            "outcome": "denied",
            "reason": f"{lacks} 'key:write' on \"other/a\"",
        },
        {
            **user,
            "request": "KvGet",
            "about": "key='other/a'",
            "outcome": "denied",
            "reason": f"{lacks} 'key:read' on \"other/a\"",
        },
        {
            "accessor": "unknown token",
            "source": "10.9.9.9",
            "request": "RemoveServersRequest",
            "about": "servers=('s2',) force=False shrink=False",
            "outcome": "denied",
            "reason": "ACL token not found: it is unknown here, has expired, or was deleted",
        },
    ]


def test_reads_are_logged_if_enabled(make_server: MakeServer) -> None:
    lines: list[bytes] = []
    server = audited(make_server, lines, reads=True)
    server.request(Read(q.KvGet("mine/a")), token=ROOT)
    server.request(FollowLog(1, 1), token=ROOT)
    assert [(record["request"], record["outcome"]) for record in take_records(lines)] == [
        ("KvGet", "done"),
        ("FollowLog", "done"),
    ]


# --- the file -----------------------------------------------------------------------------------------------------------


def test_rotation_drops_the_oldest_file(tmp_path: Path) -> None:
    file = AuditFile(tmp_path / "audit", 10, 2)
    for number in range(5):
        file._append(b"line %d\n" % number)
    assert {entry.name: entry.read_bytes() for entry in tmp_path.iterdir()} == {
        "audit": b"line 4\n",
        "audit.1": b"line 3\n",
        "audit.2": b"line 2\n",
    }
    assert (tmp_path / "audit").stat().st_mode & 0o777 == 0o600
    file.close()


def test_rotation_follows_a_symlink(tmp_path: Path) -> None:
    (tmp_path / "large").mkdir()
    (tmp_path / "audit").symlink_to(tmp_path / "large" / "real")
    file = AuditFile(tmp_path / "audit", 10, 1)
    for number in range(3):
        assert file._append(b"line %d\n" % number)
    file.close()
    assert (tmp_path / "audit").is_symlink()
    assert {entry.name: entry.read_bytes() for entry in (tmp_path / "large").iterdir()} == {
        "real": b"line 2\n",
        "real.1": b"line 1\n",
    }


def test_file_that_cannot_be_renamed_is_copied_and_truncated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file that is mounted into a container can't be renamed."""
    path, rename = tmp_path / "audit", os.replace

    def replace(source: Path, target: Path) -> None:
        if source == path:
            raise OSError(errno.EBUSY, "Device or resource busy")
        rename(source, target)

    monkeypatch.setattr(os, "replace", replace)
    file = AuditFile(path, 10, 2)
    os.setxattr(tmp_path, DEFAULT, NAMED_READER)
    number = path.stat().st_ino
    for line in range(4):
        assert file._append(b"line %d\n" % line)
    with monkeypatch.context() as full:
        full.setattr(shutil, "copy", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        assert file._append(b"line 4\n")
    file.close()
    assert path.stat().st_ino == number
    assert ACCESS not in os.listxattr(tmp_path / "audit.1")
    assert {entry.name: entry.read_bytes() for entry in tmp_path.iterdir()} == {
        "audit": b"line 3\nline 4\n",
        "audit.1": b"line 2\n",
        "audit.2": b"line 1\n",
    }


def test_fifo_is_written_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "audit")
    with pytest.raises(ConfigError, match="can't be written"):
        AuditFile(tmp_path / "audit", 10, 1)
    reader = os.open(tmp_path / "audit", os.O_RDONLY | os.O_NONBLOCK)
    file = AuditFile(tmp_path / "audit", 10, 1)
    for number in range(3):
        assert file._append(b"line %d\n" % number)
    file.close()
    assert os.read(reader, 100) == b"line 0\nline 1\nline 2\n"
    os.close(reader)
    assert [entry.name for entry in tmp_path.iterdir()] == ["audit"]


def test_moved_file_is_recreated(tmp_path: Path) -> None:
    file = AuditFile(tmp_path / "audit", 1000, 1)
    file._append(b"one\n")
    (tmp_path / "audit").rename(tmp_path / "moved")
    file._append(b"two\n")
    file.close()
    assert (tmp_path / "audit").read_bytes() == b"two\n"


def test_lines_lost_to_a_full_disk_are_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = AuditFile(tmp_path / "audit", 1000, 1)
    with monkeypatch.context() as full:
        full.setattr(os, "write", lambda descriptor, lines: 2)  # a short write
        assert not file._append(b"lost\n")
        file._count_lost(3)
    file.write(b"later\n")
    file.close()
    first, second = (tmp_path / "audit").read_bytes().splitlines()
    assert json.loads(first)["lost_lines"] == 3
    assert second == b"later"


def test_missing_directory_is_reported_at_the_start(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"audit\.file"):
        AuditFile(tmp_path / "none" / "audit", 1000, 1)


def test_validation_refuses_the_same_files_as_startup(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "directory").mkdir()
    (tmp_path / "loop").symlink_to("loop")
    (tmp_path / "astray").symlink_to("missing/audit.log")
    (tmp_path / "ahead").symlink_to("directory/audit.log")
    for name in ("file/audit.log", "directory", "loop", "astray", "missing/audit.log", "n" * 300):
        for check in (require_writable, open_audit):
            with pytest.raises(ConfigError, match=rf"audit\.file {tmp_path / name} can't be written"):
                check(AuditSettings(file=tmp_path / name))
    for name in ("file", "new", "ahead"):
        require_writable(AuditSettings(file=tmp_path / name))
    assert not (tmp_path / "new").exists()


def test_forwarded_request_is_logged_like_a_local_one(make_server: MakeServer) -> None:
    lines: list[bytes] = []
    server = audited(make_server, lines)
    server.request(wrap_for_forwarding("dc2", write(c.KvPut("a", b"a value"))), token="of dc2")
    server.request(wrap_for_forwarding("dc2", Read(q.KvGet("a"))), token="of dc2")
    output = "".join(map(bytes.decode, lines))
    assert "a value" not in output
    assert "of dc2" not in output
    (change,) = take_records(lines)
    assert (change["request"], change["outcome"]) == ("KvPut", "refused")
    assert change["about"] == "datacenter='dc2' key='a' value=<7 bytes> flags=0"
