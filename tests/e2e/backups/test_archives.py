"""Tests that an archive saved during writes can be restored into a running cluster while a server dies."""

import io
import threading

import pytest

from coordd.backups.archive_file import Archive, ArchiveWriter, read
from coordd.client import Client
from coordd.client.recipes.archives import restore, save
from coordd.errors import NotFoundError
from coordd.messages.archive import ArchiveInfo
from tests.support.cluster import TRANSIENT_ERRORS, ServerCluster, get_value
from tests.support.waiting import wait_for


def save_archive(cluster: ServerCluster) -> tuple[ArchiveInfo, bytes]:
    """Save an archive, and start again if the leader changes."""

    def attempt() -> tuple[ArchiveInfo, bytes] | None:
        writer, out = ArchiveWriter(io.BytesIO()), io.BytesIO()
        try:
            info = client.follow(save(writer))
        except (NotFoundError, *TRANSIENT_ERRORS):
            return None
        writer.finish(info, out)
        return info, out.getvalue()

    with cluster.client() as client:
        return wait_for(attempt, "an archive")


@pytest.mark.gate
def test_archive_saved_during_writes_has_the_state_at_its_index(cluster: ServerCluster) -> None:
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
        info, data = save_archive(cluster)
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
        assert get_value(client, "count") == str(expected).encode() * 1000
    victim.start()
    cluster.converged()


def _restored(client: Client, archive: Archive) -> bool:
    try:
        client.follow(restore(archive.meta.info, archive.chunks()))
    except (NotFoundError, *TRANSIENT_ERRORS):
        return False
    return True
