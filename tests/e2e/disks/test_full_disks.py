"""Real servers on disks without space: writes are refused with a reason, reads go on, and so does everything by itself once
there is space again. Nothing acknowledged is lost meanwhile.

Each server's data lie on a small file system of their own, which is filled up with a ballast file.
"""

import os
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import repeat
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.errors import BusyError, CoorddError
from coordd.messages.client import Consistency
from coordd.messages.command import Deregister, KvDeleteTree, Register, ServiceDefinition
from coordd.storage.snapshot_store import EVIDENCE
from tests.e2e.cluster import FOR_NOW, ServerCluster, ServerProcess, await_log
from tests.e2e.writers import Writers, violations
from tests.support.small_disk import fill, small_disk
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [
    pytest.mark.needs("mounts"),
]

CONSISTENCIES: tuple[Consistency, ...] = ("stale", "default", "consistent")


@contextmanager
def small_disks(directory: Path, count: int, mib: int = 64) -> Iterator[ServerCluster]:
    """A cluster, founded, with so much for each server's data, and the sizes that servers choose by themselves."""
    with ServerCluster(directory / "cluster", count, "[storage]\nreserve_mib = 64") as cluster:
        try:
            for server in cluster.servers:
                server.data.mkdir(mode=0o700)
                subprocess.run(
                    ["mount", "-t", "tmpfs", "-o", f"size={mib}m,mode=700", "tmpfs", str(server.data)], check=True
                )
            cluster.bootstrap()
            yield cluster
        finally:
            for server in cluster.servers:
                server.kill()
                subprocess.run(["umount", "-l", str(server.data)], check=False)


def writers_of(cluster: ServerCluster) -> Writers:
    return Writers([(server.client_address, server.keys.public) for server in cluster.servers])


def progress(writers: Writers, count: int = 50) -> None:
    before = writers.count
    wait_for(lambda: writers.count >= before + count, "acknowledged writes", timeout_s=2 * TIMEOUT_S)


def read(cluster: ServerCluster, server: ServerProcess, consistency: Consistency) -> bytes:
    """Leadership may be on its way from one to another: then it is asked again."""

    def attempt() -> bytes | None:
        with cluster.client(only=server, timeout=5.0) as client, suppress(*FOR_NOW):
            pair = client.kv_get("known", consistency=consistency)
            return pair.value if pair else b"nothing"
        return None

    return wait_for(attempt, f"a {consistency} read")


def judge(cluster: ServerCluster, writers: Writers) -> None:
    books = writers.finish()
    metrics = cluster.converged()
    assert len({each["state_digest"] for each in metrics}) == 1
    with cluster.client(timeout=30.0) as client:
        pairs = [pair for pair in client.kv_list(consistency="consistent") if pair.key not in ("known", "big")]
    assert not violations(books, pairs)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_one_full_disk_of_three(tmp_path: Path, role: str) -> None:
    """The others go on. The full one neither ends nor answers wrongly, and catches up when there is space."""
    with small_disks(tmp_path, 3) as cluster:
        with cluster.client() as client:
            client.kv_put("known", b"value")
        writers = writers_of(cluster)
        writers.start()
        progress(writers)
        leader = cluster.whole()
        victim = leader if role == "leader" else cluster.followers()[0]
        ballast = fill(victim.data)
        wait_for(lambda: (cluster.info(victim) or {}).get("disk_full"), "the disk to be full")
        progress(writers, 500)
        assert victim.running
        assert read(cluster, victim, "stale") == b"value"
        ballast.unlink()
        cluster.whole()
        progress(writers)
        assert victim.running
        await_log(victim, "no space left")
        judge(cluster, writers)


def test_all_disks_full(tmp_path: Path) -> None:
    """Nobody ends, writes are refused with the reason, every kind of read goes on, and so does everything once there is space."""
    with small_disks(tmp_path, 3) as cluster:
        with cluster.client() as client:
            client.kv_put("known", b"value")
        writers = writers_of(cluster)
        writers.start()
        progress(writers)
        cluster.whole()
        ballast = [fill(server.data) for server in cluster.servers]
        with cluster.client(timeout=2.0) as client:
            refused(client)
        for server in cluster.servers:
            for consistency in CONSISTENCIES:
                assert read(cluster, server, consistency) == b"value"
        for path in ballast:
            path.unlink()
        cluster.whole()
        progress(writers)
        assert all(server.running for server in cluster.servers)
        wait_for(lambda: any("no space left" in server.log for server in cluster.servers), "the reason in a log")
        judge(cluster, writers)


def test_the_only_server_with_a_full_disk(tmp_path: Path) -> None:
    """Nobody can take over: it says why it refuses, and answers reads. It can also be started there."""
    with small_disks(tmp_path, 1) as cluster:
        [server] = cluster.servers
        with cluster.client(timeout=2.0) as client:
            client.kv_put("known", b"value")
            ballast = fill(server.data)
            server.stop()
            server.start()
            refused(client)
            wait_for(lambda: "disk full" in server.log, "the beginning in the log")
            assert read(cluster, server, "default") == b"value"
            assert read(cluster, server, "consistent") == b"value"
            ballast.unlink()
            wait_for(lambda: accepted(client), "a write")
            wait_for(lambda: "disk has space again" in server.log, "the end in the log")
        assert server.running


@pytest.mark.parametrize(("servers", "mib", "restart"), [(1, 24, False), (1, 32, True), (3, 32, False), (1, 128, True)])
def test_a_disk_full_of_keys_is_emptied_by_deleting_them(tmp_path: Path, servers: int, mib: int, restart: bool) -> None:
    """What frees space is never refused, and the disk gets it back."""
    with small_disks(tmp_path, servers, mib) as cluster:
        server = cluster.servers[0]
        with cluster.client(timeout=5.0) as client:
            refused(client, (f"many/{number}" for number in range(1000)))
        if restart:
            server.kill()
            server.start()
        cluster.whole()
        with cluster.client(timeout=TIMEOUT_S) as client:
            wait_for(lambda: client.write(KvDeleteTree("many/", in_parts=True)).ok, "all parts to be deleted")
            assert client.kv_keys("many/") == ()
            wait_for(lambda: accepted(client), "a write")
        for each in cluster.servers:
            wait_for(lambda each=each: (cluster.info(each) or {}).get("disk_full") is False, "the end of the need")  # type: ignore[misc]


def test_disk_full_of_services_accepts_new_ones_once_half_are_removed(tmp_path: Path) -> None:
    with small_disks(tmp_path, 3, 32) as cluster, cluster.client(timeout=5.0) as client:
        meta = {f"m{number}": "x" * 500 for number in range(30)}
        names = [f"s{number}" for number in range(2000)]

        def register(name: str) -> None:
            client.write(Register("n", "10.0.0.1", services=(ServiceDefinition(name, name, meta=meta),)))

        taken: list[str] = []

        def fill_up() -> bool:
            try:
                while True:
                    register(names[len(taken)])
                    taken.append(names[len(taken)])
            except FOR_NOW as error:
                return isinstance(error, BusyError) and "no space" in str(error)

        wait_for(fill_up, "a refusal for want of space")
        for name in taken[::2]:
            wait_for(lambda name=name: client.write(Deregister("n", service_id=name)).index, "a removal")  # type: ignore[misc]
        wait_for(lambda: accepted(client), "a write")
        register("new")


def test_a_volume_that_is_too_small_is_refused_at_the_first_start(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small", 16) as small, ServerCluster(tmp_path / "cluster", 1) as cluster:
        [server] = cluster.servers
        server.config.write_text(server.config.read_text().replace(str(server.data), str(small / "data")))
        server.start()
        wait_for(lambda: not server.running, "it to end")
        assert "on a volume of 16 MiB, and a server needs 24" in server.log


def accepted(client: Client) -> bool:
    try:
        return client.kv_put("new", b"value").ok
    except CoorddError:
        return False


def refused(client: Client, keys: Iterable[str] = repeat("big")) -> None:
    """Write until a put is refused for want of space. While a disk fills up, one may also end in doubt."""

    def attempt() -> bool:
        try:
            for key in keys:
                client.kv_put(key, os.urandom(200_000))
        except FOR_NOW as error:
            return isinstance(error, BusyError) and "no space" in str(error)
        return False

    wait_for(attempt, "a refusal for want of space")


def test_a_start_on_a_full_disk_takes_the_space_of_what_was_kept_of_a_damaged_state(tmp_path: Path) -> None:
    with small_disks(tmp_path, 1) as cluster:
        [server] = cluster.servers
        with cluster.client(timeout=2.0) as client:
            client.kv_put("known", b"value")
        server.stop()
        (server.data / EVIDENCE).write_bytes(bytes(8 << 20))
        (server.data / "reserve").unlink()  # as a full disk leaves it
        fill(server.data)
        server.start()
        assert read(cluster, server, "default") == b"value"
