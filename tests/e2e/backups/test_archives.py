"""An archive is saved during writes and restored into a running cluster, also while a server dies."""

import io
import threading

from coordd.backups.archive_file import Archive, ArchiveWriter, read
from coordd.client import Client
from coordd.client.archives import restore, save
from coordd.errors import NotFoundError
from coordd.messages.archive import ArchiveInfo
from tests.e2e.cluster import FOR_NOW, ServerCluster
from tests.support.waiting import wait_for


def packed(cluster: ServerCluster) -> tuple[ArchiveInfo, bytes]:
    """Begun anew if the leader changes meanwhile."""

    def attempt() -> tuple[ArchiveInfo, bytes] | None:
        writer, out = ArchiveWriter(io.BytesIO()), io.BytesIO()
        try:
            info = client.follow(save(writer))
        except (NotFoundError, *FOR_NOW):
            return None
        writer.finish(info, out)
        return info, out.getvalue()

    with cluster.client() as client:
        return wait_for(attempt, "an archive")


def test_a_state_saved_during_writes_is_that_of_its_index(cluster: ServerCluster) -> None:
    stop, written = threading.Event(), []

    def write() -> None:
        with cluster.client() as client:
            while not stop.is_set():
                written.append(client.kv_put("count", str(len(written)).encode() * 1000).index)
                client.kv_put(f"k{len(written) % 500}", bytes(5_000))

    writer = threading.Thread(target=write)
    writer.start()
    try:
        wait_for(lambda: len(written) > 20, "some writes")
        info, data = packed(cluster)
        saved = len(written)
        wait_for(lambda: len(written) > saved + 1, "another write")
    finally:
        stop.set()
        writer.join()
    expected = sum(index <= info.index for index in written) - 1
    assert 0 < expected < len(written) - 1
    archive = read(io.BytesIO(data), io.BytesIO())
    with cluster.client() as client:
        victim = cluster.followers()[0]
        killer = threading.Timer(0.1, victim.kill)
        killer.start()
        wait_for(lambda: _restored(client, archive), "a restore")
        killer.join()
        found = client.kv_get("count")
        assert found is not None
        assert found.value == str(expected).encode() * 1000
    victim.start()
    cluster.converged()


def _restored(client: Client, archive: Archive) -> bool:
    try:
        client.follow(restore(archive.meta.info, archive.chunks()))
    except (NotFoundError, *FOR_NOW):
        return False
    return True
