"""What changes many rows goes in portions: no command holds a leader up, and one request does all of it."""

import msgspec
import pytest

from coordd.messages.acl import AclExpireTokens, AclRemoveMethod, AclSetMethod, AclSetToken, AclStart
from coordd.messages.client import Error, Written
from coordd.messages.command import CreateSession, Done, ExpireClients, Failure, KvDeleteTree, KvPut, RegisterClient
from coordd.messages.command import command_decoder as commands
from coordd.messages.entry import COMMAND, decode_command
from coordd.messages.levels import SUPPORTED
from tests.unit.server.builders import expect, write
from tests.unit.server.support import MakeDesk, RequestHarness, until

CHUNK = 5


@pytest.fixture
def desk(make_desk: MakeDesk) -> RequestHarness:
    desk = make_desk(servers=1)
    until(desk, lambda: desk.world.node.machine.feature_level == SUPPORTED)
    rows = desk.world.node.machine._rows
    rows.limits = msgspec.structs.replace(rows.limits, portion=CHUNK)
    return desk


def logged(desk: RequestHarness, kind: type, after: int) -> int:
    """So many commands of this kind stand in the log behind an index."""
    log = desk.world.node.raft.replica.log
    entries = log.slice(after + 1, 10_000, 1 << 20, log.last).entries
    return sum(isinstance(commands.decode(decode_command(one)[1]), kind) for one in entries if one[0] == COMMAND)


def count(desk: RequestHarness, table: str) -> int:
    return desk.world.node.machine.row_counts[table]


def put_many(desk: RequestHarness, number: int) -> int:
    for key in range(number):
        desk.write(KvPut(f"k/{key}", b""))
    return desk.world.node.machine.applied


def test_tree_is_deleted_in_chunks_and_once(desk: RequestHarness) -> None:
    registered = expect(Written, desk.answer(write(RegisterClient())))
    client = registered.result.index
    before = put_many(desk, 23)
    delete = write(KvDeleteTree("k/"), client=client, number=1, lowest=1)
    first, second = desk.put_in(delete), desk.ask(delete)
    ((done,), (busy,)) = desk.told.to(first), desk.told.to(second)
    assert isinstance(done, Written)
    assert isinstance(done.result, Done)
    assert isinstance(busy, Error)
    assert busy.code == "busy", "an earlier attempt is under way"
    assert (count(desk, "kv"), logged(desk, KvDeleteTree, before)) == (0, 5)
    put_many(desk, 23)
    assert desk.answer(delete) == done
    assert count(desk, "kv") == 23, "the same write again does nothing"
    desk.side.writes.propose(ExpireClients(desk.world.node.raft.replica.term, (client,)), desk.now)
    desk.pass_time(10.0)  # nobody waits for the first attempt any more
    desk.write(KvPut("other", b""))
    forgotten = expect(Written, desk.answer(delete))
    assert isinstance(forgotten.result, Failure)
    assert (forgotten.result.code, count(desk, "kv")) == ("unknown-client", 24)


def test_tokens_of_an_auth_method_are_deleted_before_it(desk: RequestHarness) -> None:
    desk.write(AclStart("root", b"\1" * 32))
    root = desk.world.node.machine.row_counts["tokens"]
    machine = desk.world.node.machine
    machine._rows.acl_enabled = 0  # what follows needs no token
    machine._authorizers.forget()
    desk.write(AclSetMethod("m", "jwt"))
    for number in range(12):
        desk.write(AclSetToken(f"t{number}", bytes([number + 2]) * 32, method="m"))
    assert count(desk, "tokens") == root + 12
    before = machine.applied
    desk.write(AclRemoveMethod("m"))
    assert (count(desk, "tokens"), logged(desk, AclExpireTokens, before)) == (root, 3)


def test_leader_continues_until_all_sessions_have_expired(desk: RequestHarness) -> None:
    for number in range(8):
        name = f"s{number}"
        desk.write(CreateSession(name, "", ttl_ms=1_000, behavior="delete", lock_delay_ms=0, node_checks=()))
        for key in range(3):
            desk.write(KvPut(f"{name}/{key}", b"", acquire=name))
    before = desk.world.node.machine.applied
    desk.pass_time(1.5)
    assert (count(desk, "sessions"), count(desk, "kv")) == (0, 0)
    assert logged(desk, ExpireClients, before) >= 3
