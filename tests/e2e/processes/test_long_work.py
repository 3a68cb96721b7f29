"""Real servers apply a large deletion, and answer a large query, over several loop iterations."""

from pathlib import Path

from coordd.client.request_types import ClientRequest, write_body
from coordd.messages.client import Read, ReadResult
from coordd.messages.command import Command
from coordd.messages.keyspace import Choice, DeleteRange, KvChange, Put, SetHistory
from coordd.messages.query import KvList, KvPairs
from tests.support.cluster import ServerCluster
from tests.support.server.builders import expect

KEYS = 3_000


def test_large_query_and_deletion_leave_equal_states_that_survive_a_restart(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        cluster.bootstrap()
        with cluster.client() as client:

            def keys() -> int:
                return len(expect(KvPairs, expect(ReadResult, client.request(Read(KvList("k")))).value).pairs)

            def write(command: Command) -> None:
                client.ask(ClientRequest(write_body(command), lambda reply: reply, numbered=True))

            write(SetHistory())
            for first in range(0, KEYS, 100):
                puts = tuple(Put(f"k{first + number:04}", b"v") for number in range(100))
                write(KvChange(Choice(success=puts)))
            assert keys() == KEYS
            write(KvChange(DeleteRange("k0001", "l")))
            assert keys() == 1
            metrics = cluster.converged()
            assert all(server["long_entries"] for server in metrics)
            assert any(server["long_queries"] for server in metrics)
            for server in cluster.servers:
                server.kill()
            cluster.start()
            assert keys() == 1
        assert len({server["state_digest"] for server in cluster.converged()}) == 1
