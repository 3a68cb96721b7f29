"""What a leader proposes before a large command, so that each takes little time."""

from coordd.messages.acl import AclExpireTokens, AclRemoveMethod, AclSetMethod, AclSetToken
from coordd.messages.command import AclBootstrap, Command, KvDeleteTree, KvPut, RaiseFeatureLevel, RegisterClient
from coordd.state.limits import Limits
from tests.unit.state.harness import StateHarness


def before(world: StateHarness, command: Command) -> list[Command]:
    return world.machine.preceding(command, world.term)


def test_keys_are_deleted_in_batches_from_level_4() -> None:
    world = StateHarness(limits=Limits(portion=5))
    for key in range(12):
        world.done(KvPut(f"k/{key}", b""))
    assert before(world, KvDeleteTree("k/")) == []
    world.done(RaiseFeatureLevel(1, 4))
    part = KvDeleteTree("k/", in_parts=True)
    assert before(world, KvDeleteTree("k/")) == [part, part]
    assert before(world, part) == []
    for _ in range(2):
        assert not getattr(world.run(part), "ok", True)
    world.done(part)
    assert before(world, KvDeleteTree("k/")) == []


def test_tokens_of_a_method_go_before_it() -> None:
    world = StateHarness(limits=Limits(portion=2))
    world.done(RaiseFeatureLevel(1, 4))
    world.done(AclBootstrap("root", b"\1" * 32))
    world.done(AclSetMethod("m", "jwt"))
    made = [(f"t{n}", world.done(AclSetToken(f"t{n}", bytes([n + 2]) * 32, method="m")).index) for n in range(3)]
    expected = [AclExpireTokens(world.term, tuple(made[:2])), AclExpireTokens(world.term, tuple(made[2:]))]
    assert before(world, AclRemoveMethod("m")) == expected
    assert before(world, AclRemoveMethod("other")) == []


def test_whether_a_write_was_applied(world: StateHarness) -> None:
    client = world.done(RegisterClient()).index
    clients = world.machine.clients
    assert not clients.has_result(client, 1)
    assert not clients.has_result(client + 1, 1)
    world.run(KvPut("a", b""), client, 1)
    assert clients.has_result(client, 1)
    world.run(KvPut("a", b""), client, 5, 5)
    assert clients.has_result(client, 2), "the client has its answer"
    assert not clients.has_result(client, 6)
