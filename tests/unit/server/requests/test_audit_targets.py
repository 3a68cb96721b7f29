"""The audit log names each key in full, has a line for each write, and stays bounded."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages import query as q
from coordd.messages.acl import AclSetToken, AclStart, Grants, ServiceIdentity
from coordd.messages.acl_query import Login
from coordd.messages.client import Error, Request, Written
from coordd.messages.codec import wrap_for_forwarding
from coordd.messages.lock import WantedLock
from coordd.processes.audit_file import MAX_WAITING_BYTES, AuditFile
from coordd.server.requests.audit import Audit
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer
from tests.unit.server.acl_setup import ROOT, USER, secured
from tests.unit.server.requests.costs import body_of, counting_lines

pytestmark = pytest.mark.slow


KEY = "mine/" + "long/" * 30 + "ü'db"
SECRET = b"s3cret"
NESTED = k.Choice((), (k.Put(KEY, SECRET),), ())
CASES: list[tuple[Any, list[dict[str, Any]]]] = [
    (c.KvPut(KEY, SECRET), [{"op": "KvPut", "key": KEY}]),
    (c.KvDeleteTree(""), [{"op": "KvDeleteTree", "prefix": ""}]),
    (
        c.Transaction((c.Step(c.Expect("key", "a"), c.KvPut(KEY, SECRET)), c.Step(change=c.KvDelete("b")))),
        [{"op": "Expect", "key": "a"}, {"op": "KvPut", "key": KEY}, {"op": "KvDelete", "key": "b"}],
    ),
    (q.ReadTransaction((c.Step(look=c.Look("key", KEY, prefix=True)),)), [{"op": "Look", "prefix": KEY}]),
    (
        k.KvChange(k.Choice((k.Compare("a", "value", "=", value=SECRET),), (NESTED,), (k.DeleteRange("b", ""),))),
        [
            {"op": "Compare", "key": "a"},
            {"op": "Put", "key": KEY, "branch": "success"},
            {"op": "DeleteRange", "key": "b", "end": "", "branch": "failure"},
        ],
    ),
    (c.AcquireLocks("s", (WantedLock(KEY),)), [{"op": "WantedLock", "name": KEY}]),
    (c.ReleaseLocks("s", ("a", KEY)), [{"op": "ReleaseLocks", "names": ["a", KEY]}]),
    (AclStart("a", SECRET, sealed="s3cret", key="s3cret"), [{"op": "AclStart", "accessor": "a"}]),
    (
        AclSetToken("a", SECRET, grants=Grants((KEY,), (ServiceIdentity("web"),)), sealed="s3cret", key="s3cret"),
        [
            {"op": "AclSetToken", "accessor": "a"},
            {"op": "Grants", "policies": [KEY]},
            {"op": "ServiceIdentity", "service": "web"},
        ],
    ),
    (
        wrap_for_forwarding("dc2", write(c.KvDelete(KEY))),
        [{"op": "Elsewhere", "datacenter": "dc2"}, {"op": "KvDelete", "key": KEY}],
    ),
]


@pytest.fixture
def lines() -> list[bytes]:
    return []


@pytest.fixture
def server(make_server: MakeServer, lines: list[bytes]) -> Any:
    server = secured(make_server)
    server.clients.api._audit = Audit(lines.append, reads=True)
    return server


@pytest.mark.parametrize(("message", "targets"), CASES, ids=[type(message).__name__ for message, _ in CASES])
def test_targets_are_complete_and_without_secrets(server: Any, lines: list[bytes], message: Any, targets: Any) -> None:
    server.request(body_of(message), token=ROOT)
    (line,) = lines
    assert json.loads(line)["targets"] == targets
    assert SECRET not in line


def test_etcd_transaction_reports_its_branch(server: Any, lines: list[bytes]) -> None:
    for _ in range(2):
        server.request(write(k.KvChange(k.Choice((k.Compare(KEY, "create", "=", 0),), (NESTED,), ()))), token=USER)
    assert [json.loads(line)["succeeded"] for line in lines] == [True, False]


def large_transaction(prefix: str) -> Any:
    return write(c.Transaction(tuple(c.Step(change=c.KvPut(f"{prefix}{n}".ljust(2000, "x"), b"")) for n in range(256))))


def test_largest_transaction_is_cut_only_if_it_is_denied(server: Any, lines: list[bytes]) -> None:
    for prefix, token in (("mine/", USER), ("other/", USER), ("mine/", ""), ("mine/", "guess")):
        server.request(large_transaction(prefix), token=token)
    records = [json.loads(line) for line in lines]
    assert [(record["outcome"], len(record["targets"]), "targets_truncated" in record) for record in records] == [
        ("done", 256, False),
        ("denied", 32, True),
        ("denied", 2, True),
        ("denied", 2, True),
    ]


def test_oversized_names_give_short_lines(server: Any, lines: list[bytes]) -> None:
    huge = "\x01" * 1_000_000
    server.request(write(c.KvPut(huge, b"")))
    server.request(Login(huge, b"", "a", b""))
    assert [len(line) < 10_000 for line in lines] == [True, True]


@pytest.mark.parametrize("event", ["deadline", "deposed", "shutdown"])
def test_write_without_a_result_is_logged_once(server: Any, lines: list[bytes], event: str) -> None:
    server.enqueue(write(c.KvPut(KEY, b"")), token=USER)
    server.clients.receive(server.clock)
    assert not lines
    if event == "deadline":
        server.clients.proposals.expire(server.clock() + 60)
    elif event == "deposed":
        server.depose()
    assert len(lines) == (event != "shutdown")
    server.clients.api._audit.flush()
    (record,) = map(json.loads, lines)
    assert (record["accessor"], record["outcome"], record["targets"][0]["key"]) == ("user", "unknown", KEY)


def test_write_that_a_remote_datacenter_denies_is_not_done(lines: list[bytes]) -> None:
    request = Request(1, 1, "", 1000, wrap_for_forwarding("dc2", write(c.KvDelete(KEY))))
    reply: Any = msgspec.Raw(msgspec.msgpack.encode(Error("denied", "no")))
    Audit(lines.append, reads=False).reply_logger(request, "ann", "")(reply)
    assert json.loads(lines[0])["outcome"] == "denied"


def test_denials_cannot_displace_changes_from_the_queue(tmp_path: Path) -> None:
    file = AuditFile(tmp_path / "audit", 1 << 30, 1)
    change = b"c" * 2 * MAX_WAITING_BYTES + b"\n"
    with file._changed:  # stalls the writer
        for _ in range(5):
            file.write(b"d" * (MAX_WAITING_BYTES // 4 - 1) + b"\n")
        file.write_change(change)
    file.close()
    first, *others = (tmp_path / "audit").read_bytes().splitlines()
    assert (json.loads(first)["lost_lines"], bytes(line[0] for line in others)) == (1, b"ddddc")


def test_destroying_a_missing_session_gives_a_short_line(server: Any, lines: list[bytes]) -> None:
    server.request(write(c.DestroySession("\x01" * 65_000)))
    assert json.loads(lines[0])["outcome"] == "done"
    assert len(lines[0]) < 5_000


LOOKS = tuple(c.Step(look=c.Look("key", str(n).ljust(2000, "x"), prefix=True)) for n in range(255))


def test_filtered_reads_are_cut_without_a_token(server: Any, lines: list[bytes]) -> None:
    for token in ("", USER):
        server.request(body_of(q.ReadTransaction(LOOKS)), token=token)
    assert [(r["outcome"], len(r["targets"]), "targets_truncated" in r) for r in map(json.loads, lines)] == [
        ("done", 32, True),
        ("done", 255, False),
    ]


def test_reads_cannot_hide_a_write_without_a_token(lines: list[bytes]) -> None:
    request = Request(1, 1, "", 1000, write(c.Transaction((*LOOKS, c.Step(change=c.KvDelete(KEY))))))
    Audit(lines.append, reads=False).reply_logger(request, "", "")(Written(q.Transacted(1)))
    assert json.loads(lines[0])["targets"][-1] == {"op": "KvDelete", "key": KEY}


def test_refused_request_without_names_is_not_searched_to_its_end(lines: list[bytes]) -> None:
    request = Request(1, 1, "", 1000, write(c.Transaction((c.Step(),) * 8000)))
    with counting_lines() as cost:
        Audit(lines.append, reads=False).reply_logger(request, "", "")(Error("invalid", "too many steps"))
    assert cost.steps < 10 * 8000
    assert json.loads(lines[0])["targets_truncated"]
