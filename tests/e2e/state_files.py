"""Helpers that fill, compact, find and corrupt the state files of real servers."""

import sqlite3
from contextlib import closing
from pathlib import Path

from tests.support.cluster import ServerCluster, ServerProcess, put
from tests.support.waiting import wait_for

FAULTY_MEMORY = (
    "import coordd.state.machine as machine; apply = machine.Machine.apply; left = [True]; "
    "machine.Machine.apply = lambda self, first, entries, **options: ("
    "apply(self, first, entries, **options), "
    "left and self.applied > 100 and (left.clear(), setattr(self._rows.kv, 'digest', self._rows.kv.digest ^ 1)))[0]"
)
"""Flips one bit of the state digest in the server's memory."""


def fill(cluster: ServerCluster, prefix: str, count: int) -> None:
    """Write numbered keys, each with ten copies of its name as the value."""
    with cluster.client() as client:
        for key in (f"{prefix}{number}" for number in range(count)):
            put(client, key, key.encode() * 10)


def compact_past(cluster: ServerCluster, index: int) -> None:
    """Write until all running servers have compacted their logs past this index."""

    def is_compacted() -> bool:
        metrics = [cluster.info(server) for server in cluster.servers if server.running]
        if all(each is not None and int(each["base_index"]) > index for each in metrics):
            return True
        fill(cluster, "more", 5)
        return False

    wait_for(is_compacted, f"logs compacted past {index}")


def state_file(server: ServerProcess) -> Path:
    """Return the server's state file. There are two while a snapshot replaces it."""
    return wait_for(lambda: len(files := list(server.data.glob("state-*.db"))) == 1 and files, "one state file")[0]


def checkpoint(path: Path) -> None:
    """Move the WAL of a stopped server's database into the database file."""
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def corrupt(path: Path, text: bytes) -> None:
    """Flip a bit in every occurrence of `text`, since some may be on free pages."""
    with path.open("r+b", buffering=0) as file:
        content = file.read()
        offset = content.find(text)
        assert offset >= 0
        while offset >= 0:
            file.seek(offset + len(text) - 1)
            file.write(bytes([text[-1] ^ 1]))
            offset = content.find(text, offset + 1)
