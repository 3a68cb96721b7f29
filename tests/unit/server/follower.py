"""Messages that a leader sends to a `NodeHarness` in the follower role."""

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages.peer import AppendEntries
from coordd.messages.query import KvGet, KvPairs
from coordd.state.file.position import read_position
from coordd.state.machine import Machine
from coordd.storage.writer import ChainFound, FindChain
from coordd.types import Index, LogSlice, SnapshotMeta, Term
from tests.unit.server.builders import expect, put
from tests.unit.server.support import World


def value_of(machine: Machine, key: str) -> bytes | None:
    found = expect(KvPairs, machine.query(KvGet(key), ALLOW_ALL).value)
    return found.pairs[0].value if found.pairs else None


def append(
    world: World, term: Term, previous: tuple[Index, Term], entries: list[bytes], commit: Index
) -> AppendEntries:
    runs = ((previous[0] + 1, term),) if entries else ()
    return AppendEntries(
        term, world.peers[0], world.me, 1, previous[0], previous[1], commit, LogSlice(previous[0] + 1, entries, runs)
    )


def snapshot_of(world: World) -> tuple[SnapshotMeta, bytes]:
    """A leader's snapshot as a follower gets it."""
    file = world.files.build(world.node.state_file)
    position = read_position(world.files.path(file.name))
    world.disk.submit(FindChain(position.applied))
    found = expect(ChainFound, *world.disk.perform())
    assert found.chain is not None
    meta = SnapshotMeta(
        position.applied,
        position.term,
        found.chain,
        position.configuration,
        position.configuration_index,
        file.size,
        file.digest,
    )
    return meta, world.files.path(file.name).read_bytes()


TERM = 5


def following(world: World, count: int = 20) -> World:
    """It follows s2 and has applied some entries of it."""
    last = world.node.raft.replica.log.last
    entries = [put(f"k{n}") for n in range(count)]
    world.node.receive(
        append(world, TERM, (last, world.node.raft.replica.log.last_term), entries, last + count), world.now
    )
    world.settle()
    assert value_of(world.node.machine, "k0") == b"v"
    return world
