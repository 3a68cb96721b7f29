"""Tests that one request which changes many rows is split into several small commands."""

import msgspec
import pytest

from coordd.messages.acl import AclExpireTokens, AclRemoveMethod, AclSetMethod, AclSetToken, AclStart
from coordd.messages.client import Error, Read, ReadResult, Written
from coordd.messages.command import (
    CreateSession,
    Done,
    ExpireClients,
    Failure,
    KvDeleteTree,
    KvPut,
    RegisterClient,
)
from coordd.messages.command import command_decoder as commands
from coordd.messages.entry import COMMAND, decode_command
from coordd.messages.query import Keys, KvList
from coordd.raft.output import Refusal
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness

CHUNK = 5


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    server = make_server(servers=1)
    rows = server.node.machine._rows
    rows.limits = msgspec.structs.replace(rows.limits, portion=CHUNK)
    return server


def logged(server: RequestHarness, kind: type, after: int) -> int:
    """Count the commands of a kind in the log after an index."""
    log = server.node.raft.replica.log
    entries = log.slice(after + 1, 10_000, 1 << 20, log.last).entries
    return sum(isinstance(commands.decode(decode_command(entry)[1]), kind) for entry in entries if entry[0] == COMMAND)


def count(server: RequestHarness, table: str) -> int:
    return server.node.machine.row_counts[table]


def put_many(server: RequestHarness, number: int) -> int:
    for key in range(number):
        server.write(KvPut(f"k/{key}", b""))
    return server.node.machine.applied


def test_tree_is_deleted_in_chunks_and_once(server: RequestHarness) -> None:
    registered = expect(Written, server.request(write(RegisterClient())))
    client = registered.result.index
    before = put_many(server, 23)
    delete = write(KvDeleteTree("k/"), client=client, number=1, lowest=1)
    first, second = server.enqueue(delete), server.send(delete)
    ((done,), (busy,)) = server.replies.to(first), server.replies.to(second)
    assert isinstance(done, Written)
    assert isinstance(done.result, Done)
    assert isinstance(busy, Error)
    assert busy.code == "busy", "an earlier attempt is in progress"
    assert (count(server, "kv"), logged(server, KvDeleteTree, before)) == (0, 5)
    put_many(server, 23)
    assert server.request(delete) == done
    assert count(server, "kv") == 23, "the duplicate has no effect"
    server.clients.writes.propose(ExpireClients(server.node.raft.replica.term, (client,)), server.now)
    server.advance(10.0)  # the first attempt's deadline passes
    server.write(KvPut("other", b""))
    forgotten = expect(Written, server.request(delete))
    assert isinstance(forgotten.result, Failure)
    assert (forgotten.result.code, count(server, "kv")) == ("unknown-client", 24)


@pytest.mark.parametrize("refused_by", ["core", "queue"])
def test_tree_deletion_can_be_retried_after_a_refused_chunk(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch, refused_by: str
) -> None:
    client = expect(Written, server.request(write(RegisterClient()))).result.index
    put_many(server, 23)
    delete = write(KvDeleteTree("k/"), client=client, number=1, lowest=1)
    with monkeypatch.context() as patch:
        if refused_by == "core":
            patch.setattr(server.node, "propose", lambda entries, now: Refusal.BUSY)
        else:
            patch.setattr(server.clients.proposals, "limit", 0)
            server.advance(2.0)  # backpressure gives way to refusals
        assert server.codes(server.send(delete)) == ["busy"]
    assert (server.codes(server.send(delete)), count(server, "kv")) == (["Written"], 0)


def test_tree_deletion_spares_writes_between_its_chunks(server: RequestHarness) -> None:
    put_many(server, 23)
    for command in (KvPut("k/earlier", b""), KvDeleteTree("k/"), KvPut("k/later", b"")):
        server.enqueue(write(command))
    server.run()
    assert expect(ReadResult, server.request(Read(KvList("k/", keys_only=True)))).value == Keys(("k/later",))


def test_tokens_of_an_auth_method_are_deleted_before_it(server: RequestHarness) -> None:
    server.write(AclStart("root", b"\1" * 32))
    root = server.node.machine.row_counts["tokens"]
    machine = server.node.machine
    machine._rows.acl_enabled = 0  # the following writes need no token
    machine._authorizers.forget()
    server.write(AclSetMethod("m", "jwt"))
    for number in range(12):
        server.write(AclSetToken(f"t{number}", bytes([number + 2]) * 32, method="m"))
    assert count(server, "tokens") == root + 12
    before = machine.applied
    server.write(AclRemoveMethod("m"))
    assert (count(server, "tokens"), logged(server, AclExpireTokens, before)) == (root, 3)


def test_leader_continues_until_all_sessions_have_expired(server: RequestHarness) -> None:
    for number in range(8):
        name = f"s{number}"
        server.write(CreateSession(name, "", ttl_ms=1_000, behavior="delete", lock_delay_ms=0, node_checks=()))
        for key in range(3):
            server.write(KvPut(f"{name}/{key}", b"", acquire=name))
    before = server.node.machine.applied
    server.advance(1.5)
    assert (count(server, "sessions"), count(server, "kv")) == (0, 0)
    assert logged(server, ExpireClients, before) >= 3
