"""Deduplicated writes take effect once, and the stored results are bounded."""

import pytest

from coordd.messages import command as c
from coordd.messages.query import KvGet, KvPairs
from coordd.state import dedup
from coordd.state.limits import Limits
from tests.support.state.harness import StateHarness


def version(state: StateHarness) -> int:
    value = state.get(KvPairs, KvGet("k"))
    return value.pairs[0].version if value.pairs else 0


def code(result: object) -> str:
    assert isinstance(result, c.Failure), result
    return result.code


@pytest.fixture
def client(state: StateHarness) -> int:
    return state.done(c.RegisterClient("tester")).index


def test_repeated_sequence_number_returns_the_first_result(state: StateHarness, client: int) -> None:
    first = state.run(c.KvPut("k", b"1"), client, 1)
    assert first == c.Done(2, version=1)
    assert state.run(c.KvPut("k", b"1"), client, 1) == first
    assert state.run(c.KvPut("k", b"other"), client, 1, lowest=1) == first
    assert version(state) == 1
    assert state.run(c.KvPut("k", b"1"), client, 2) == c.Done(5, version=2)


def test_client_may_generate_its_own_id(state: StateHarness) -> None:
    generated = 0x1234_5678_9ABC
    assert state.done(c.RegisterClient("drawn", generated)).index == generated
    assert state.run(c.KvPut("k", b"1"), generated, 1) == c.Done(2, version=1)
    assert state.run(c.KvPut("k", b"2"), generated, 1) == c.Done(2, version=1)
    assert code(state.run(c.RegisterClient("again", generated))) == "conflict"
    assert code(state.run(c.RegisterClient("large", 1 << 63))) == "invalid"


def test_acknowledged_numbers_are_forgotten_and_refused(state: StateHarness, client: int) -> None:
    state.run(c.KvPut("k", b""), client, 1, lowest=1)
    state.run(c.KvPut("k", b""), client, 2, lowest=2)
    assert state.content()["clients"][0][-2] == '{"2":["ok",3,true,2]}'
    late = state.run(c.KvPut("k", b""), client, 1, lowest=1)
    assert code(late) == "invalid"
    assert isinstance(late, c.Failure)
    assert "already acknowledged" in late.text
    assert version(state) == 2


def test_lowest_unacknowledged_number_may_skip_ahead(state: StateHarness, client: int) -> None:
    for number in (1, 2, 3):
        state.run(c.KvPut("k", b""), client, number, lowest=1)
    state.run(c.KvPut("k", b""), client, 1 << 62, lowest=3)
    assert code(state.run(c.KvPut("k", b""), client, 2, lowest=2)) == "invalid"
    state.run(c.KvPut("k", b""), client, 3, lowest=3)
    assert version(state) == 4


@pytest.mark.parametrize(("number", "lowest"), [(0, 0), (1, 2), (1 << 63, 1), ((1 << 64) - 1, (1 << 64) - 1)])
def test_invalid_sequence_numbers_fail(state: StateHarness, client: int, number: int, lowest: int) -> None:
    assert code(state.run(c.KvPut("k", b""), client, number, lowest)) == "invalid"
    assert version(state) == 0


@pytest.mark.parametrize("unknown", [7, 1 << 63, (1 << 64) - 1])
def test_unknown_clients_are_never_registered_silently(state: StateHarness, client: int, unknown: int) -> None:
    assert code(state.run(c.KvPut("k", b""), unknown, 1)) == "unknown-client"
    assert version(state) == 0
    assert state.machine.clients_alive() == [client]


def test_client_expiry_needs_the_current_term(state: StateHarness, client: int) -> None:
    state.run(c.KvPut("k", b""), client, 1)
    state.refused(c.ExpireClients(2, (client,)))
    state.done(c.ExpireClients(1, (client, 99, -1, 1 << 64 - 1)))
    assert state.machine.clients_alive() == []
    assert code(state.run(c.KvPut("k", b""), client, 1)) == "unknown-client"
    assert state.run(c.ExpireClients(1, ()), client, 2) == c.Failure(
        6, "unknown-client", "this client's registration has expired; register again"
    )


def test_clients_in_one_command_are_bounded() -> None:
    state = StateHarness(limits=Limits(rows_for_one_command=2))
    client = state.done(c.RegisterClient()).index
    state.failed(c.ExpireClients(1, (client, 98, 99)))
    assert state.machine.clients_alive() == [client]
    state.done(c.ExpireClients(1, (client, 98)))
    assert state.machine.clients_alive() == []


def test_decoded_client_cache_is_bounded(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dedup, "_OPEN_CLIENTS", 2)
    registered = [state.done(c.RegisterClient(str(number))).index for number in range(3)]
    first = [state.run(c.KvPut("k", b""), client, 1) for client in registered]
    assert len(state.machine.clients._open) <= 2
    assert [state.run(c.KvPut("k", b""), client, 1) for client in registered] == first
    assert version(state) == 3


def test_client_may_expire_itself(state: StateHarness, client: int) -> None:
    assert state.run(c.ExpireClients(1, (client,)), client, 1) == c.Done(2)
    assert state.machine.clients_alive() == []


def test_last_seen_is_replicated_time(state: StateHarness, client: int) -> None:
    state.time += 5
    state.run(c.KvPut("k", b""), client, 1)
    assert state.content()["clients"][0][2] == state.time


def test_stored_results_and_clients_are_bounded() -> None:
    state = StateHarness(limits=Limits(replies_for_one_client=3, clients=2))
    client = state.done(c.RegisterClient()).index
    for number in (1, 2, 3):
        state.run(c.KvPut("k", b""), client, number, lowest=1)
    assert code(state.run(c.KvPut("k", b""), client, 4, lowest=1)) == "busy"
    assert state.run(c.KvPut("k", b""), client, 2, lowest=1) == c.Done(3, version=2)
    assert state.run(c.KvPut("k", b""), client, 4, lowest=2) == c.Done(7, version=4)
    state.done(c.RegisterClient())
    state.failed(c.RegisterClient(), "busy")


@pytest.mark.parametrize(
    "command",
    [
        c.LockAcquire("l", "ü"),
        c.CreateSession("ü", "n1"),
        c.CreateSession("s", "ü"),
        c.KvPut("k", b"", acquire="ü"),
        c.KvPut("k", b"", fence=c.Fence("ü", 1)),
        c.Register("ü", "1"),
        c.AclPutToken("t", bytes(32), ("ü",)),
        c.AclPutPolicy("p", '{"key": {"ü": "list"}}'),
    ],
    ids=repr,
)
def test_failure_message_is_ascii(state: StateHarness, command: c.Command) -> None:
    """The message is replicated, and the output of `repr` for other characters depends on the Python version."""
    result = state.run(command)
    assert isinstance(result, c.Failure)
    assert result.text.isascii()


def test_failure_message_is_short(state: StateHarness) -> None:
    assert len(state.failed(c.LockAcquire("x" * 100_000, "s"))) < 400
    assert len(state.failed(c.KvPut("k", b"", acquire="s" * 100_000))) < 400


def test_leader_sees_the_registered_clients_and_their_limit() -> None:
    state = StateHarness(limits=Limits(clients=2))
    client = state.done(c.RegisterClient()).index
    assert client in state.machine.clients
    assert client + 1 not in state.machine.clients
    assert 1 << 63 not in state.machine.clients
    assert state.machine.clients.usage == (1, 2)
    state.done(c.ExpireClients(1, (client,)))
    assert client not in state.machine.clients
    assert state.machine.clients.usage == (0, 2)
