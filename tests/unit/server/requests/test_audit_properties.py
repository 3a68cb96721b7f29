"""Three properties of a server's audit log, for every command, query and request: a change is not
logged as refused, a read is logged, and no line has a secret."""

import json
import re
from collections.abc import Iterator
from typing import Any, get_type_hints

import msgspec
import pytest
from msgspec.structs import replace

from coordd.messages import client as wire
from coordd.messages import command as c
from coordd.messages import key_versions, mirror
from coordd.messages import query as q
from coordd.messages.archive import ClearRestore, FollowLog, SaveRequest
from coordd.messages.codec import wrap_for_forwarding
from coordd.raft.output import Refusal
from coordd.server.requests.audit import Audit
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer, code
from tests.unit.server.acl_setup import NOBODY, ROOT, USER, hashed, secured
from tests.unit.server.requests.costs import body_of
from tests.unit.server.requests.examples import BODIES, COMMANDS
from tests.unit.state.example_queries import QUERIES

pytestmark = pytest.mark.slow

CHOSEN = "any form, 123"


@pytest.fixture
def lines() -> list[bytes]:
    return []


@pytest.fixture
def server(make_server: MakeServer, lines: list[bytes]) -> Any:
    server = secured(make_server)
    server.clients.api._audit = Audit(lines.append, reads=True)
    return server


def outcomes(lines: list[bytes]) -> list[str]:
    return [json.loads(line)["outcome"] for line in lines]


def logged(request: wire.Body, reply: Any) -> list[bytes]:
    lines: list[bytes] = []
    Audit(lines.append, reads=True).reply_logger(wire.Request(1, 1, "", 1000, request), "ann", "")(reply)
    return lines


def test_command_that_changes_rows_is_done(server: Any, lines: list[bytes]) -> None:
    server.write_all(key_versions.EnableVersions("other/"), token=ROOT)
    for batch in range(6):
        steps = (c.Step(change=c.KvPut(f"tree/{batch}/{n}", b"")) for n in range(100))
        server.write_all(c.Transaction(tuple(steps)), token=ROOT)
    for n in range(300):
        server.write_all(c.KvPut("other/a", b"%d" % n), token=ROOT)

    def contents() -> list[Any]:
        queries = (*(QUERIES[kind] for kind in (q.KvList, q.ListNodes, q.ListSessions, q.ListPolicies)), versions)
        return [getattr(server.request(wire.Read(query), token=ROOT), "value", None) for query in queries]

    versions, wrong = key_versions.ListVersions("other/a", limit=500), []
    for command in (c.KvDeleteTree("tree/", in_parts=True), key_versions.PurgeVersions("other/a"), *COMMANDS.values()):
        before = contents()
        lines.clear()
        server.send(write(command), token=ROOT)
        if {"refused", "denied"} & {*outcomes(lines)} and contents() != before:
            wrong.append(command)
    assert wrong == []


@pytest.mark.parametrize("kind", [c.KvDeleteTree, mirror.UnfollowKeys, mirror.ForgetAside, ClearRestore])
def test_chunk_of_a_deletion_is_done_in_a_remote_cluster_too(kind: type) -> None:
    for request in (write(COMMANDS[kind]), wrap_for_forwarding("dc2", write(COMMANDS[kind]))):
        assert outcomes(logged(request, wire.Written(c.Done(1, ok=False)))) == ["done"]


def test_interrupted_deletion_is_unknown_if_the_leader_splits_it() -> None:
    for in_parts, expected in ((False, "unknown"), (True, "refused")):
        assert outcomes(logged(write(c.KvDeleteTree("a", in_parts=in_parts)), wire.Error("timed-out", ""))) == [
            expected
        ]


def test_every_read_is_logged_once_with_its_token(server: Any, lines: list[bytes]) -> None:
    requests: list[wire.Body] = [wire.LogRequest(), FollowLog(1, 1)]
    for query in QUERIES.values():
        requests += [wire.Read(query), wire.Subscribe(1, query), wire.Subscribe(1, query, deltas=True)]
    for request in requests:
        lines.clear()
        number = server.send(request, token=ROOT)
        server.write_all(c.KvPut("other/a", b"%d" % number), token=ROOT)
        if code(server.replies.to(number)[0]) in ("ReadResult", "View", "Delta", "LogTail", "LogPiece"):
            assert [json.loads(line)["accessor"] for line in lines] == ["root", "root"], request
            for name in ("key", "prefix"):
                if value := getattr(getattr(request, "query", None), name, None):
                    assert json.loads(lines[0])["targets"][0][name] == value
        server.request(wire.Unsubscribe(1), token=ROOT)


@pytest.mark.parametrize("request_", [wire.Read(q.KvGet("a")), SaveRequest(), FollowLog(1, 1)])
def test_read_of_a_remote_cluster_is_logged(request_: wire.Body) -> None:
    for reply, expected in (
        (wire.Ok(), ["done"]),
        (wire.Error("denied", ""), ["denied"]),
        (wire.Error("busy", ""), []),
    ):
        encoded = msgspec.Raw(msgspec.msgpack.encode(reply))
        assert outcomes(logged(wrap_for_forwarding("dc2", request_), encoded)) == expected


def with_string(message: Any, text: str) -> Iterator[Any]:
    """Yield a copy of the message for each of its string fields, with `text` in that field."""
    for name, hint in get_type_hints(type(message)).items():
        if hint in (str, str | None, tuple[str, ...]):
            yield replace(message, **{name: (text,) if hint == tuple[str, ...] else text})


@pytest.mark.parametrize("secret", ["6a1253d2-1785-24fd-91c2-f8e78c745511", "0123456789abcdef" * 4, CHOSEN])
@pytest.mark.parametrize("caller", ["owner", "operator", "nobody"])
def test_no_field_logs_a_secret(server: Any, lines: list[bytes], secret: str, caller: str) -> None:
    server.write_all(c.AclPutToken("owner", hashed(secret)), token=ROOT)
    token = {"owner": secret, "operator": ROOT, "nobody": NOBODY}[caller]
    others = (body for body, _ in BODIES.values() if caller != "operator")  # an operator's would wait
    for message in (*QUERIES.values(), *COMMANDS.values(), *others):
        is_acl = re.search("^Acl|Tokens|Policies|Roles", type(message).__name__)
        for variant in with_string(message, secret) if is_acl or secret != CHOSEN else ():
            server.send(body_of(variant), token=token)
    assert len(lines) > 40
    assert [line for line in lines if secret[:16].encode() in line] == []


def test_chosen_secret_does_not_hide_a_key(server: Any, lines: list[bytes]) -> None:
    server.write_all(c.AclPutToken("owner", hashed(CHOSEN), ("some",)), token=ROOT)
    server.request(write(c.KvDelete(f"mine/{CHOSEN}")), token=CHOSEN)
    assert json.loads(lines[-1])["targets"][0]["key"] == f"mine/{CHOSEN}"


def test_accessor_is_logged_in_full(server: Any, lines: list[bytes]) -> None:
    accessor = "6a1253d2-1785-24fd-91c2-f8e78c745511"
    server.write_all(c.AclPutToken(accessor, hashed("s")), token=ROOT)
    for token in (NOBODY, ROOT):
        server.request(write(c.AclDeleteToken(accessor)), token=token)
    assert [json.loads(line)["targets"][0]["accessor"] for line in lines] == [accessor] * 3


@pytest.mark.parametrize("interruption", ["rejection", "election"])
def test_deletion_that_stops_between_its_entries_is_unknown(
    server: Any, lines: list[bytes], monkeypatch: pytest.MonkeyPatch, interruption: str
) -> None:
    server.write_all(*(c.KvPut(f"mine/{n}", b"") for n in range(30)), token=USER)
    rows = server.node.machine._rows
    rows.limits = replace(rows.limits, portion=5, rows_for_one_command=5)
    monkeypatch.setattr("coordd.state.leader_queries._MAX_PARTS", 2)
    keys = server.node.machine.row_counts["kv"]
    lines.clear()
    number = server.enqueue(write(c.KvDeleteTree("mine/")), token=USER)
    if interruption == "election":
        proposals = server.clients.writes._proposals
        applied = proposals.applied

        def depose_after(*arguments: Any) -> None:
            applied(*arguments)
            proposals.proposed(Refusal.NOT_LEADER, "")

        monkeypatch.setattr(proposals, "applied", depose_after)
    server.run()
    assert server.node.machine.row_counts["kv"] < keys
    assert server.codes(number) == ["not-leader" if interruption == "election" else "Written"]
    assert outcomes(lines) == ["unknown"]


def test_secret_does_not_hide_a_key_that_begins_like_it(server: Any, lines: list[bytes]) -> None:
    secret, key = "production-database".ljust(32, "x"), "mine/production-database-password"
    server.write_all(c.AclPutToken("owner", hashed(secret), ("some",)), token=ROOT)
    steps = (c.Step(change=c.KvDelete(name)) for name in (key, f"mine/{secret}"))
    server.write_all(c.Transaction(tuple(steps)), token=secret)
    assert [target["key"] for target in json.loads(lines[-1])["targets"]] == [key, "mine/producti…"]
