"""The commands that a leader proposes before a large command, to keep each one short."""

from coordd.access.builtin import NAMED
from coordd.messages.acl import AclExpireTokens, AclRemoveMethod, AclSetMethod, AclSetToken
from coordd.messages.command import AclBootstrap, Command, KvDeleteTree, KvPut, RegisterClient
from coordd.state.limits import Limits
from tests.support.state.harness import StateHarness


def preceding(state: StateHarness, command: Command) -> list[Command]:
    return state.machine.preceding(command, state.term)


def test_keys_are_deleted_in_batches_from_level_4() -> None:
    state = StateHarness(limits=Limits(portion=5))
    for key in range(12):
        state.done(KvPut(f"k/{key}", b""))
    assert preceding(state, KvDeleteTree("k/")) == []
    state.raise_level(4)
    part = KvDeleteTree("k/", in_parts=True)
    assert preceding(state, KvDeleteTree("k/")) == [part, part]
    assert preceding(state, part) == []
    for _ in range(2):
        assert not getattr(state.run(part), "ok", True)
    state.done(part)
    assert preceding(state, KvDeleteTree("k/")) == []


def test_tokens_of_an_auth_method_are_expired_in_batches_first() -> None:
    state = StateHarness(limits=Limits(portion=2), level=4)
    state.done(AclBootstrap("root", b"\1" * 32))
    state.done(AclSetMethod("m", "jwt"))
    created = [(f"t{n}", state.done(AclSetToken(f"t{n}", bytes([n + 2]) * 32, method="m")).index) for n in range(3)]
    expected = [AclExpireTokens(state.term, tuple(created[:2])), AclExpireTokens(state.term, tuple(created[2:]))]
    assert preceding(state, AclRemoveMethod("m")) == expected
    assert preceding(state, AclRemoveMethod("other")) == []
    state.done(AclSetToken("named", b"\7" * 32, "ci", method=NAMED))
    assert preceding(state, AclRemoveMethod(NAMED)) == []


def test_has_result_reports_whether_a_write_was_applied(state: StateHarness) -> None:
    client = state.done(RegisterClient()).index
    clients = state.machine.clients
    assert not clients.has_result(client, 1)
    assert not clients.has_result(client + 1, 1)
    state.run(KvPut("a", b""), client, 1)
    assert clients.has_result(client, 1)
    state.run(KvPut("a", b""), client, 5, 5)
    assert clients.has_result(client, 2), "the client has acknowledged it"
    assert not clients.has_result(client, 6)
