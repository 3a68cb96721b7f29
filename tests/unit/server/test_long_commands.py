"""Tests that an entry which exceeds its budget is applied over several loop iterations, but atomically."""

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
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness
from tests.unit.server.acl_setup import ROOT, hashed
from tests.unit.server.work import WorkPerTurn

pytestmark = pytest.mark.slow


KEYS = 500
LEASE = lease_session("1")
DELETE = KvChange(DeleteRange("k", "l"))
LIST = KvList("k")


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    server = make_server()
    server.write(SetHistory())
    server.write(CreateSession(LEASE, "", "", 60_000, 0, "delete", ()))
    for first in range(0, KEYS, 100):
        server.write(KvChange(Choice(success=tuple(Put(f"k{first + n}", b"v", LEASE) for n in range(100)))))
    assert server.node.machine.row_counts["kv"] == KEYS
    server.budget.entry, server.budget.slice = 2_000, 1_000
    return server


def begin(server: RequestHarness, command: Command) -> int:
    """Propose a command, and run the loop until it is being applied as a long entry."""
    number = server.enqueue(write(command))
    for _ in range(10):
        server.run_once()
        if server.node.is_applying_long_entry:
            return number
        server.persist()
        server.deliver_peer_responses()
    raise AssertionError("the entry is not long")


def keys_in(body: object) -> int:
    assert isinstance(body, ReadResult | View)
    return len(expect(KvPairs, body.value).pairs)


@pytest.mark.parametrize(
    "command",
    [DELETE, KvDeleteTree("k"), DestroySession(LEASE), Transaction((Step(change=KvDeleteTree("k")),))],
    ids=["range", "tree", "lease", "transaction"],
)
def test_deleting_many_keys_stays_within_the_budget_of_each_iteration(
    server: RequestHarness, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.node.commit_state(server.now)
    work = WorkPerTurn(server, monkeypatch)
    assert isinstance(server.request(write(command)), Written)
    assert server.node.machine.row_counts["kv"] == 0
    assert work.maximum < 3_000 < 15_000 < work.total
    assert server.node.machine.verify()


def test_removing_a_large_node_stays_within_the_budget_of_each_iteration(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    services = tuple(ServiceDefinition(f"s{n}", f"s{n}") for n in range(100))
    checks = tuple(CheckDefinition(f"c{n}", "check", service_id=f"s{n}") for n in range(100))
    server.write(Register("large", "10.0.0.1", services=services, checks=checks))
    work = WorkPerTurn(server, monkeypatch)
    server.write(Deregister("large"))
    assert server.node.machine.row_counts["services"] == 0
    assert work.maximum < 3_000 < 5_000 < work.total


def test_heartbeats_and_stale_reads_continue_and_linearizable_reads_wait(server: RequestHarness) -> None:
    subscription = server.send(Subscribe(1, LIST, 8))
    deletion = begin(server, DELETE)
    linearizable = server.enqueue(Read(LIST))
    for _ in range(3):
        server.links.sent.clear()
        server.now += 0.07
        stale = server.enqueue(Read(LIST, "stale"))
        server.run_once()
        assert any(isinstance(message, Heartbeat) for message in server.links.sent)
        assert [keys_in(body) for body in server.replies.to(stale)] == [KEYS]
        server.deliver_peer_responses()
    assert server.replies.to(deletion) == server.replies.to(linearizable) == []
    server.run()
    assert [keys_in(body) for body in server.replies.to(linearizable)] == [0]
    assert [keys_in(body) for body in server.replies.to(subscription)] == [KEYS, 0]


def test_sessions_are_renewed_during_a_long_entry(server: RequestHarness) -> None:
    begin(server, DELETE)
    renewal = server.enqueue(RenewSession(LEASE))
    server.run_once()
    assert server.node.is_applying_long_entry
    assert server.replies.to(renewal) == [Renewed(60_000)]


def test_entry_is_applied_again_after_a_restart_in_the_middle(server: RequestHarness) -> None:
    begin(server, DELETE)
    server.run_once()
    server.restart()
    assert server.node.machine.row_counts["kv"] == KEYS
    server.become_leader()
    assert (server.node.machine.row_counts["kv"], server.node.machine.verify()) == (0, True)


def test_lost_state_cancels_the_entry(server: RequestHarness) -> None:
    begin(server, DELETE)
    server.run_once()
    server.node.lose_state("damaged", server.now)
    assert not server.node.is_applying_long_entry
    assert not [thread for thread in threading.enumerate() if thread.name == "task"]


def test_entry_is_retried_after_the_disk_was_full(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(machine: Machine) -> None:
        raise DiskFullError("no space")

    deletion = begin(server, DELETE)
    with monkeypatch.context() as patch:
        patch.setattr(Machine, "_finish", full)
        server.run()
        assert (server.node.disk_full, server.node.machine.row_counts["kv"]) == (True, KEYS)
    server.advance(0.3)
    assert [type(body) for body in server.replies.to(deletion)] == [Written]


def test_entry_is_applied_in_one_iteration_if_no_snapshot_can_be_opened(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(machine: Machine, path: str) -> None:
        raise StorageError("too many open files")

    monkeypatch.setattr(Machine, "snapshot", fail)
    server.write(DELETE)
    assert (server.node.machine.row_counts["kv"], server.metrics.long_entries) == (0, 0)


def test_entries_after_a_long_one_are_applied_as_usual(server: RequestHarness) -> None:
    numbers = [server.enqueue(write(command)) for command in (KvPut("k-before", b""), DELETE, KvPut("k-after", b""))]
    server.run()
    assert [type(body) for number in numbers for body in server.replies.to(number)] == [Written] * 3
    assert (keys_in(server.request(Read(LIST))), server.metrics.long_entries) == (1, 1)


def test_authorizers_outlive_a_long_entry(server: RequestHarness) -> None:
    server.write(AclBootstrap("root", hashed(ROOT)))
    node, seen = server.node, []
    server.enqueue(write(DELETE), token=ROOT)
    while node.machine.row_counts["kv"]:
        seen.append(node.machine.authorizer(ROOT))
        server.run_once()
        server.persist()
        server.deliver_peer_responses()
    assert server.metrics.long_entries == 1
    assert len({id(identity[1]) for identity in seen if identity}) == 1


def test_repeated_long_command_is_not_attempted_on_the_loop_again(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    aborted, roll_back = [], Machine._roll_back

    def counted(machine: Machine, before: int) -> None:
        aborted.append(machine.applied)
        roll_back(machine, before)

    monkeypatch.setattr(Machine, "_roll_back", counted)
    for _ in range(5):  # two chunks have keys, and the third shows that the command has become short
        server.write(KvDeleteTree("k", in_parts=True, until=1 << 40))
    assert (len(aborted), server.metrics.long_entries, server.node.machine.row_counts["kv"]) == (1, 3, 0)
