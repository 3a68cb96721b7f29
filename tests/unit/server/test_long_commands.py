"""A command that takes seconds keeps the service manager's watchdog from killing the server."""

from coordd.messages.command import KvDeleteTree, encode
from coordd.messages.entry import CommandHeader, encode_command
from tests.unit.server.builders import put
from tests.unit.server.support import World


def test_node_reports_progress_during_a_large_deletion(world: World) -> None:
    world.node.propose([put(f"k{number}") for number in range(1_100)], world.now)
    world.settle()
    remaining = list[int]()
    world.node.on_progress = lambda: remaining.append(world.node.machine.row_counts["kv"])
    world.node.propose([encode_command(CommandHeader(0, 0, 0, 0), encode(KvDeleteTree("k")))], world.now)
    world.settle()
    assert (remaining, world.node.machine.row_counts["kv"]) == ([76], 0)
