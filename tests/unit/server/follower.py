"""Messages that a leader sends to a `NodeHarness` in the follower role."""

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages.peer import AppendEntries
from coordd.messages.query import KvGet, KvPairs
from coordd.state.file.position import read_position
from coordd.state.machine import Machine
from coordd.storage.writer import ChainFound, FindChain
from coordd.types import Index, LogSlice, SnapshotMeta, Term
from tests.support.server.builders import expect, put
from tests.support.server.harness import NodeHarness


def value_of(machine: Machine, key: str) -> bytes | None:
    result = expect(KvPairs, machine.query(KvGet(key), ALLOW_ALL).value)
    return result.pairs[0].value if result.pairs else None


def append(
    harness: NodeHarness, term: Term, previous: tuple[Index, Term], entries: list[bytes], commit: Index
) -> AppendEntries:
    runs = ((previous[0] + 1, term),) if entries else ()
    return AppendEntries(
        term, harness.peers[0], harness.me, 1, *previous, commit, LogSlice(previous[0] + 1, entries, runs)
    )


def snapshot_of(harness: NodeHarness) -> tuple[SnapshotMeta, bytes]:
    """Return the metadata and the file content of a snapshot of this server."""
    file = harness.files.build(harness.node.state_file)
    position = read_position(harness.files.path(file.name))
    harness.disk.submit(FindChain(position.applied))
    completion = expect(ChainFound, *harness.disk.perform())
    assert completion.chain is not None
    meta = SnapshotMeta(
        position.applied,
        position.term,
        completion.chain,
        position.configuration,
        position.configuration_index,
        file.size,
        file.digest,
    )
    return meta, harness.files.path(file.name).read_bytes()


TERM = 5


def following(harness: NodeHarness, count: int = 20) -> NodeHarness:
    """Make the node follow s2 and apply this many of its entries."""
    last = harness.last_index
    entries = [put(f"k{n}") for n in range(count)]
    harness.receive(append(harness, TERM, (last, harness.node.raft.replica.log.last_term), entries, last + count))
    harness.settle()
    assert value_of(harness.node.machine, "k0") == b"v"
    return harness
