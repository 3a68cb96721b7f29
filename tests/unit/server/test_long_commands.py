"""An entry that exceeds its budget is applied over several turns, and takes effect at once."""

import threading

import pytest

from coordd.errors import DiskFullError, StorageError
from coordd.messages.client import Read, ReadResult, Renewed, RenewSession, Subscribe, View, Written
from coordd.messages.command import (
    AclBootstrap,
    CheckDefinition,
    Command,
    CreateSession,
    Deregister,
    DestroySession,
    KvDeleteTree,
    KvPut,
    Register,
    ServiceDefinition,
    Step,
    Transaction,
)
from coordd.messages.keyspace import Choice, DeleteRange, KvChange, Put, SetHistory, lease_session
from coordd.messages.peer import Heartbeat
from coordd.messages.query import KvList, KvPairs
from coordd.state.machine import Machine
from tests.unit.server.acl_setup import ROOT, hashed
from tests.unit.server.builders import expect, write
from tests.unit.server.support import MakeDesk, RequestHarness, raise_level
from tests.unit.server.work import WorkPerTurn

KEYS = 500
LEASE = lease_session("1")
DELETE = KvChange(DeleteRange("k", "l"))
LIST = KvList("k")


@pytest.fixture
def desk(make_desk: MakeDesk) -> RequestHarness:
    desk = make_desk()
    raise_level(desk)
    desk.write(SetHistory())
    desk.write(CreateSession(LEASE, "", "", 60_000, 0, "delete", ()))
    for first in range(0, KEYS, 100):
        desk.write(KvChange(Choice(success=tuple(Put(f"k{first + n}", b"v", LEASE) for n in range(100)))))
    assert desk.world.node.machine.row_counts["kv"] == KEYS
    desk.world.budget.entry, desk.world.budget.slice = 2_000, 1_000
    return desk


def begin(desk: RequestHarness, command: Command) -> int:
    """Propose a command, and run turns until it is being applied as a long entry."""
    number = desk.put_in(write(command))
    for _ in range(10):
        desk.turn()
        if desk.world.node.is_applying_long_entry:
            return number
        desk.world.persist()
        desk.world.let_peers_answer()
    raise AssertionError("the entry is not long")


def keys_in(body: object) -> int:
    assert isinstance(body, ReadResult | View)
    return len(expect(KvPairs, body.value).pairs)


@pytest.mark.parametrize(
    "command",
    [
        DELETE,
        KvDeleteTree("k"),
        DestroySession(LEASE),
        Transaction((Step(change=KvDeleteTree("k")),)),
    ],
    ids=["range", "tree", "lease", "transaction"],
)
def test_no_turn_exceeds_the_budget_while_many_keys_are_deleted(
    desk: RequestHarness, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk.world.node.commit_state(desk.now)
    work = WorkPerTurn(desk, monkeypatch)
    assert isinstance(desk.answer(write(command)), Written)
    assert desk.world.node.machine.row_counts["kv"] == 0
    assert work.maximum < 3_000 < 15_000 < work.total
    assert desk.world.node.machine.verify()


def test_no_turn_exceeds_the_budget_while_a_large_node_is_removed(
    desk: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    services = tuple(ServiceDefinition(f"s{n}", f"s{n}") for n in range(100))
    checks = tuple(CheckDefinition(f"c{n}", "check", service_id=f"s{n}") for n in range(100))
    desk.write(Register("large", "10.0.0.1", services=services, checks=checks))
    work = WorkPerTurn(desk, monkeypatch)
    desk.write(Deregister("large"))
    assert desk.world.node.machine.row_counts["services"] == 0
    assert work.maximum < 3_000 < 5_000 < work.total


def test_heartbeats_and_stale_reads_continue_and_linearizable_reads_wait(desk: RequestHarness) -> None:
    subscription = desk.ask(Subscribe(1, LIST, 8))
    deletion = begin(desk, DELETE)
    linearizable = desk.put_in(Read(LIST))
    for _ in range(3):
        desk.world.wire.sent.clear()
        desk.world.now += 0.07
        stale = desk.put_in(Read(LIST, "stale"))
        desk.turn()
        assert any(isinstance(message, Heartbeat) for message in desk.world.wire.sent)
        assert [keys_in(body) for body in desk.told.to(stale)] == [KEYS]
        desk.world.let_peers_answer()
    assert desk.told.to(deletion) == desk.told.to(linearizable) == []
    desk.run()
    assert [keys_in(body) for body in desk.told.to(linearizable)] == [0]
    assert [keys_in(body) for body in desk.told.to(subscription)] == [KEYS, 0]


def test_sessions_are_renewed_during_a_long_entry(desk: RequestHarness) -> None:
    begin(desk, DELETE)
    renewal = desk.put_in(RenewSession(LEASE))
    desk.turn()
    assert desk.world.node.is_applying_long_entry
    assert desk.told.to(renewal) == [Renewed(60_000)]


def test_entry_is_applied_again_after_a_restart_in_the_middle(desk: RequestHarness) -> None:
    world = desk.world
    begin(desk, DELETE)
    desk.turn()
    world.restart()
    assert world.node.machine.row_counts["kv"] == KEYS
    world.lead()
    assert (world.node.machine.row_counts["kv"], world.node.machine.verify()) == (0, True)


def test_lost_state_cancels_the_entry(desk: RequestHarness) -> None:
    begin(desk, DELETE)
    desk.turn()
    desk.world.node.lose_state("damaged", desk.now)
    assert not desk.world.node.is_applying_long_entry
    assert not [thread for thread in threading.enumerate() if thread.name == "task"]


def test_entry_is_retried_after_the_disk_was_full(desk: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(machine: Machine) -> None:
        raise DiskFullError("no space")

    deletion = begin(desk, DELETE)
    with monkeypatch.context() as patch:
        patch.setattr(Machine, "_finish", full)
        desk.run()
        assert (desk.world.node.disk_full, desk.world.node.machine.row_counts["kv"]) == (True, KEYS)
    desk.pass_time(0.3)
    assert [type(body) for body in desk.told.to(deletion)] == [Written]


def test_entry_is_applied_in_one_turn_if_no_snapshot_can_be_opened(
    desk: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(machine: Machine, path: str) -> None:
        raise StorageError("too many open files")

    monkeypatch.setattr(Machine, "snapshot", fail)
    desk.write(DELETE)
    assert (desk.world.node.machine.row_counts["kv"], desk.world.observed.long_entries) == (0, 0)


def test_entries_after_a_long_one_are_applied_as_usual(desk: RequestHarness) -> None:
    numbers = [desk.put_in(write(command)) for command in (KvPut("k-before", b""), DELETE, KvPut("k-after", b""))]
    desk.run()
    assert [type(body) for number in numbers for body in desk.told.to(number)] == [Written] * 3
    assert (keys_in(desk.answer(Read(LIST))), desk.world.observed.long_entries) == (1, 1)


def test_authorizers_outlive_a_long_entry(desk: RequestHarness) -> None:
    desk.write(AclBootstrap("root", hashed(ROOT)))
    node, seen = desk.world.node, []
    desk.put_in(write(DELETE), token=ROOT)
    while node.machine.row_counts["kv"]:
        seen.append(node.machine.authorizer(ROOT))
        desk.turn()
        desk.world.persist()
        desk.world.let_peers_answer()
    assert desk.world.observed.long_entries == 1
    assert len({id(identity[1]) for identity in seen if identity}) == 1


def test_repeated_long_command_is_not_attempted_on_the_loop_again(
    desk: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    aborted, roll_back = [], Machine._roll_back

    def counted(machine: Machine, before: int) -> None:
        aborted.append(machine.applied)
        roll_back(machine, before)

    monkeypatch.setattr(Machine, "_roll_back", counted)
    for _ in range(5):  # two chunks have keys, and the third shows that the command has become short
        desk.write(KvDeleteTree("k", in_parts=True))
    assert (len(aborted), desk.world.observed.long_entries, desk.world.node.machine.row_counts["kv"]) == (1, 3, 0)
