"""Tests that servers on full disks refuse writes with a reason, serve reads, and recover without losing a write.

Each server runs as an ordinary user on its own small ext4 disk, which root fills with a ballast file.
"""

import os
import threading
import time
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import cycle, repeat
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.errors import BusyError, CoorddError
from coordd.messages.client import Consistency, RenewSession
from coordd.messages.command import (
    CheckDefinition,
    CheckStatus,
    CreateSession,
    Deregister,
    KvDeleteTree,
    KvPut,
    Register,
    ServiceDefinition,
    Step,
    Transaction,
)
from coordd.messages.key_versions import EnableVersions
from coordd.messages.keyspace import SetHistory, lease_session
from coordd.messages.query import Checks, ListChecks
from coordd.storage.snapshot_store import EVIDENCE
from tests.e2e.disks.unprivileged import as_nobody, data_disk, fill
from tests.e2e.etcd_agent import EtcdAgent
from tests.support.agents import AgentProcess, coordctl, coordctl_output, run_coordctl
from tests.support.cluster import TRANSIENT_ERRORS, ServerCluster, ServerProcess, put, retry, wait_for_log
from tests.support.small_disk import BALLAST, free, small_disk
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.support.writers import Writers, violations

pytestmark = [
    pytest.mark.needs("mounts", "mkfs.ext4", "setpriv"),
]

AS_NOBODY = [as_nobody("coordd")]
EXT4_OVERHEAD_MIB = 8
CONSISTENCIES: tuple[Consistency, ...] = ("stale", "default", "consistent")


@contextmanager
def small_disks(directory: Path, count: int, mib: int = 64, reserve_mib: int = 64) -> Iterator[ServerCluster]:
    """Yield a bootstrapped cluster with about `mib` of disk for each server, and the default storage settings."""
    settings = f"[storage]\nreserve_mib = {reserve_mib}"
    with ServerCluster(directory / "cluster", count, settings) as cluster, ExitStack() as disks:
        for server in cluster.servers:
            disks.enter_context(data_disk(server, mib + EXT4_OVERHEAD_MIB))
        cluster.bootstrap(preload=AS_NOBODY)
        yield cluster


def progress(writers: Writers, count: int = 50) -> None:
    writers.wait_for_progress(count, 2 * TIMEOUT_S)


def read(cluster: ServerCluster, server: ServerProcess, consistency: Consistency) -> bytes:
    """Read the key `known`, retrying across elections."""

    def attempt() -> bytes | None:
        with cluster.client(only=server, timeout=5.0) as client, suppress(*TRANSIENT_ERRORS):
            pair = client.kv_get("known", consistency=consistency)
            return pair.value if pair else b"nothing"
        return None

    return wait_for(attempt, f"a {consistency} read")


def assert_no_write_lost(cluster: ServerCluster, writers: Writers) -> None:
    records = writers.finish()
    cluster.assert_equal_states()
    with cluster.client() as client:
        pairs = [pair for pair in client.kv_list(consistency="consistent") if pair.key not in ("known", "big")]
    assert not violations(records, pairs)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_one_full_disk_does_not_stop_the_cluster(tmp_path: Path, role: str) -> None:
    with small_disks(tmp_path, 3) as cluster:
        with cluster.client() as client:
            client.kv_put("known", b"value")
        writers = Writers(cluster.seeds)
        writers.start()
        progress(writers)
        leader = cluster.wait_until_caught_up()
        victim = leader if role == "leader" else cluster.followers()[0]
        ballast = fill(victim)
        wait_for(lambda: (cluster.info(victim) or {}).get("disk_full"), "the disk to be full")
        progress(writers, 500)
        assert victim.running
        assert read(cluster, victim, "stale") == b"value"
        ballast.unlink()
        cluster.wait_until_caught_up()
        progress(writers)
        assert victim.running
        wait_for_log(victim, "no space left")
        assert_no_write_lost(cluster, writers)


@pytest.mark.gate
def test_all_disks_full_refuses_writes_and_serves_reads(tmp_path: Path) -> None:
    with small_disks(tmp_path, 3) as cluster:
        with cluster.client() as client:
            client.kv_put("known", b"value")
        writers = Writers(cluster.seeds)
        writers.start()
        progress(writers)
        cluster.wait_until_caught_up()
        ballast = [fill(server) for server in cluster.servers]
        with cluster.client(timeout=2.0) as client:
            write_until_refused(client)
        for server in cluster.servers:
            for consistency in CONSISTENCIES:
                assert read(cluster, server, consistency) == b"value"
        wait_for(lambda: "prefixes of keys: putter-" in coordctl(cluster, "status").stdout, "the largest prefixes")
        for path in ballast:
            path.unlink()
        cluster.wait_until_caught_up()
        progress(writers)
        assert all(server.running for server in cluster.servers)
        wait_for(lambda: any("no space left" in server.log for server in cluster.servers), "the reason in a log")
        assert_no_write_lost(cluster, writers)


def test_health_follows_the_checks_while_all_disks_are_full(tmp_path: Path) -> None:
    with small_disks(tmp_path, 3, mib=256) as cluster, AgentProcess(cluster, "h1") as agent:

        def is_stored(status: str, output: str) -> bool:
            checks = retry(lambda: client.read(ListChecks(service="web"))).value
            assert isinstance(checks, Checks)
            return [(info.check.status, info.check.output) for info in checks.checks] == [(status, output)]

        agent.start()
        agent.register("web", status="passing")
        with cluster.client(timeout=2.0) as client:
            ballast = [fill(server) for server in cluster.servers]
            write_until_refused(client)
            wait_for(lambda: all((cluster.info(each) or {}).get("disk_full") for each in cluster.servers), "full disks")
            for verb, status in (("fail", "critical"), ("pass", "passing")):
                run_coordctl(cluster, "checks", verb, "service:web", "--note", verb, agent=agent)
                wait_for(partial(is_stored, status, ""), f"the status {status}")
            for path in ballast:
                path.unlink()
            wait_for(partial(is_stored, "passing", "pass"), "the output")


def test_flapping_checks_leave_space_for_deletions(tmp_path: Path) -> None:
    def report(status: CheckStatus) -> Register:
        checks = tuple(CheckDefinition(f"c{number}", "c", status, output="x" * 4000) for number in range(20))
        return Register("n", "10.0.0.1", checks=checks)

    def flap() -> None:
        for command in cycle((report("critical"), report("passing"))):
            client.write(command)

    with small_disks(tmp_path, 1) as cluster, cluster.client(timeout=5.0) as client:
        client.write(report("passing"))
        client.kv_put("known", b"value")
        fill(cluster.servers[0])
        write_until_refused(client)
        with pytest.raises(BusyError, match="no space left"):
            flap()
        client.kv_delete("known")
        assert client.kv_get("known", consistency="consistent") is None


def test_buffered_keys_can_be_listed_while_the_disk_fills_up(tmp_path: Path) -> None:
    """Each list flushes the last write, which is acknowledged but not committed in the state file."""
    with small_disks(tmp_path, 1) as cluster, cluster.client(timeout=2.0) as client:
        retry(lambda: client.write(SetHistory()))
        ballast, written = fill(cluster.servers[0]), list[str]()
        keys = (f"{number:05}/" for number in range(10_000))

        def write_until_error() -> bool:
            """Return whether the disk is full. On a busy machine, a request may time out before that."""
            with suppress(*TRANSIENT_ERRORS):
                for key in keys:
                    client.kv_put(key, bytes(50_000))
                    written.append(key)
                    assert [pair.key for pair in client.kv_list(key)] == [key]
            return "no space left" in cluster.servers[0].log

        wait_for(write_until_error, "the full disk in the log", timeout_s=2 * TIMEOUT_S)
        for key in written[-10:]:
            assert len(retry(partial(client.kv_list, key, consistency="stale"))) == 1
        ballast.unlink()
        put(client, "known", b"value")
        assert set(retry(lambda: client.kv_keys(""))) >= set(written)


def test_sole_server_starts_and_serves_reads_on_a_full_disk(tmp_path: Path) -> None:
    with small_disks(tmp_path, 1) as cluster:
        [server] = cluster.servers
        with cluster.client() as client:
            client.kv_put("known", b"value")
        with cluster.client(timeout=2.0) as client:
            ballast = fill(server)
            server.stop()
            server.start(AS_NOBODY)
            write_until_refused(client)
            wait_for(lambda: "disk full" in server.log, "the full disk in the log")
            assert read(cluster, server, "default") == b"value"
            assert read(cluster, server, "consistent") == b"value"
            ballast.unlink()
            wait_for(lambda: accepts_write(client), "a write")
            wait_for(lambda: "disk has space again" in server.log, "the recovery in the log")
        assert server.running


@pytest.mark.parametrize(("servers", "mib", "restart"), [(1, 24, False), (1, 32, True), (3, 32, False), (1, 128, True)])
def test_full_disk_accepts_deletions_and_regains_space(tmp_path: Path, servers: int, mib: int, restart: bool) -> None:
    with small_disks(tmp_path, servers, mib) as cluster:
        server = cluster.servers[0]
        with cluster.client(timeout=5.0) as client:
            write_until_refused(client, (f"many/{number}" for number in range(1000)))
        if restart:
            server.kill()
            server.start(AS_NOBODY)
        cluster.wait_until_caught_up()
        with cluster.client(timeout=TIMEOUT_S) as client:
            wait_for(lambda: client.write(KvDeleteTree("many/", in_parts=True)).ok, "all parts to be deleted")
            assert client.kv_keys("many/") == ()
            wait_for(lambda: accepts_write(client), "a write")
        for each in cluster.servers:
            wait_for(lambda each=each: (cluster.info(each) or {}).get("disk_full") is False, "free space")


def test_deletion_regains_space_once_the_key_history_is_off(tmp_path: Path) -> None:
    """Follow docs/troubleshooting.md. With the history on, this deletion does not fit on the disk."""
    with small_disks(tmp_path, 1, 32) as cluster, cluster.client(timeout=TIMEOUT_S) as client:
        retry(lambda: client.write(SetHistory()))
        with cluster.client(timeout=5.0) as writer:
            write_until_refused(writer, (f"many/{number}" for number in range(1000)))
        client.write(SetHistory(enabled=False))
        wait_for(lambda: client.write(KvDeleteTree("many/", in_parts=True)).ok, "all parts to be deleted")
        client.write(SetHistory())
        wait_for(lambda: accepts_write(client), "a write")


@pytest.mark.parametrize(("third", "versions"), [("stopped", "before the writes"), ("behind", "after the writes")])
def test_manual_frees_full_disks_with_history_and_versions(tmp_path: Path, third: str, versions: str) -> None:
    """Follow docs/troubleshooting.md. The third server has space, but needs a snapshot that fits nowhere."""
    with small_disks(tmp_path, 3) as cluster, cluster.client() as client:
        retry(lambda: client.write(SetHistory()))
        absent = cluster.followers()[0]
        absent.stop()
        if versions == "before the writes":
            retry(lambda: client.write(EnableVersions("many/")))
        fill_with_keys(cluster)
        retry(lambda: client.write(EnableVersions("many/")))
        if third == "behind":
            absent.start(AS_NOBODY)
            wait_for(lambda: (cluster.info(absent) or {}).get("leader"), "the third server to hear the leader")
        if versions == "after the writes":  # the history and the versions would each copy the values
            refusal = coordctl_output(cluster, "kv", "delete", "--recurse", "many/", status=1)
            assert "turn the watch history off" in refusal
        run_coordctl(cluster, "operator", "history", "off")
        run_coordctl(cluster, "kv", "versions", "on", "many/", "--max-mib", "4")
        run_coordctl(cluster, "kv", "delete", "--recurse", "many/")
        assert client.kv_keys("many/", consistency="consistent") == ()
        run_coordctl(cluster, "operator", "history", "on")
        wait_for(lambda: accepts_write(client), "a write")
        if third == "stopped":
            absent.start(AS_NOBODY)
        cluster.assert_equal_states()


def test_deletion_that_does_not_fit_blocks_nothing(tmp_path: Path) -> None:
    """The watch history copies the deleted values, which take several times the space that is left."""
    with small_disks(tmp_path, 3) as cluster, cluster.client() as client, closing(EtcdAgent(cluster)) as etcd:
        etcd.wait_until_serving()
        session = "00000000-0000-0000-0000-000000000001"
        retry(lambda: client.write(CreateSession(session, "", ttl_ms=600_000, node_checks=())))
        retry(lambda: client.write(KvPut("known", b"value", acquire=session)))
        fill_with_keys(cluster)

        def consul(method: str, path: str, body: bytes | None = None) -> bytes:
            request = urllib.request.Request(f"http://127.0.0.1:{etcd.agent.http_port}/v1/{path}", body, method=method)
            with urllib.request.urlopen(request, timeout=4 * TIMEOUT_S) as reply:
                return bytes(reply.read()).strip()

        etcd_range = {"key": b64encode(b"many/").decode(), "range_end": b64encode(b"many0").decode()}
        for delete in (
            partial(etcd.ask, "kv/deleterange", etcd_range),
            partial(consul, "PUT", "txn", b'[{"KV": {"Verb": "delete-tree", "Key": "many/"}}]'),
        ):
            with pytest.raises(urllib.error.HTTPError) as refusal:
                delete()
            with refusal.value as response:
                assert (response.code, b"no space left for this deletion" in response.read()) == (400, True)
        assert read(cluster, cluster.leader(), "consistent") == b"value"
        assert consul("PUT", f"kv/known?release={session}", b"value") == b"true"
        assert consul("DELETE", "kv/many/?recurse") == b"true"
        assert client.kv_keys("many/", consistency="consistent") == ()
        run_coordctl(cluster, "operator", "history", "off")
        wait_for(lambda: accepts_write(client), "a write")


def test_session_that_fits_the_reserve_ends_on_full_disks(tmp_path: Path) -> None:
    """By docs/production.md, these keys need a reserve of 7.3 MiB. A node's removal is never refused."""
    with small_disks(tmp_path, 3) as cluster, cluster.client() as client:
        session = CreateSession("s", "n", behavior="delete", node_checks=())
        for command in (SetHistory(), Register("n", "10.0.0.1"), session):
            retry(partial(client.write, command))
        for number in range(300):
            retry(partial(client.write, KvPut(f"held/{number}", bytes(16_000), acquire="s")))
        fill_with_keys(cluster)
        retry(lambda: client.write(Deregister("n")))
        assert retry(lambda: client.kv_keys("held/", consistency="consistent")) == ()
        run_coordctl(cluster, "operator", "history", "off")
        run_coordctl(cluster, "kv", "delete", "--recurse", "many/")
        wait_for(lambda: accepts_write(client), "a write")


@contextmanager
def renewed(cluster: ServerCluster, sessions: list[str]) -> Iterator[None]:
    """Keep those sessions alive that exist."""
    stopped = threading.Event()

    def renew() -> None:
        with cluster.client(timeout=2.0) as client:
            while not stopped.wait(0.5):
                with suppress(CoorddError):
                    client.request(RenewSession(sessions[0], tuple(sessions[1:])))

    thread = threading.Thread(target=renew)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


def abandon_leases_on_full_disks(cluster: ServerCluster, key_counts: list[int], value_bytes: int) -> None:
    """Create leases with the keys held/LEASE/N, change the leader, and fill the disks. All leases get one deadline."""
    leases = [lease_session(str(number + 1)) for number in range(len(key_counts))]
    with cluster.client() as client, renewed(cluster, leases):
        retry(lambda: client.write(SetHistory()))
        for number, (lease, count) in enumerate(zip(leases, key_counts, strict=True)):
            session = CreateSession(lease, "", ttl_ms=10_000, lock_delay_ms=0, behavior="delete", node_checks=())
            retry(partial(client.write, session))
            for key in range(count):
                assert retry(partial(client.write, KvPut(f"held/{number}/{key}", bytes(value_bytes), acquire=lease))).ok
        cluster.make_leader(cluster.followers()[0])
        fill_all_to_reserve(cluster, client, sum(key_counts) * value_bytes)


def fill_all_to_reserve(cluster: ServerCluster, client: Client, state_bytes: int, left_mib: int = 10) -> None:
    """Fill the disks, once each state file has more than `state_bytes`."""
    wait_for(lambda: all(metrics["state_bytes"] > state_bytes for metrics in cluster.converged()), "checkpoints")

    def are_full() -> bool:
        retry(lambda: client.kv_delete("missing"))  # makes full servers checkpoint, and free what they can
        return sum(fill_to_reserve(cluster, server, left_mib) for server in cluster.servers) == 3

    wait_for(are_full, "full disks with compacted logs")


def fill_to_reserve(cluster: ServerCluster, server: ServerProcess, left_mib: int) -> bool:
    """Leave `left_mib`, including the reserve (8 MiB by default). Return whether the server is full and can free little more."""
    server.pause()
    sizes = {path.name: path.stat().st_blocks * 512 for path in server.data.iterdir()}
    if (excess := free(server.data) + sizes.get("reserve", 0) - (left_mib << 20)) > 0:
        with (server.data / BALLAST).open("ab") as file:
            os.posix_fallocate(file.fileno(), file.tell(), excess)
    server.resume()
    reclaimable = sum(size for name, size in sizes.items() if name == "raft.db" or name.endswith("-wal"))
    return reclaimable < 3 << 20 and bool(cluster.metrics(server)["disk_full"])


def held_keys(client: Client, lease: str = "") -> tuple[str, ...]:
    return retry(lambda: client.kv_keys(f"held/{lease}", consistency="consistent"))


@pytest.mark.parametrize("leader_has_space", [False, True])
def test_expiry_that_does_not_fit_blocks_nothing(tmp_path: Path, leader_has_space: bool) -> None:
    with small_disks(tmp_path, 3) as cluster, cluster.client() as client:
        abandon_leases_on_full_disks(cluster, [120, 1], 128_000)
        former, successor = cluster.leader(), cluster.followers()[0]
        if leader_has_space:
            os.truncate(successor.data / BALLAST, 0)
            wait_for(lambda: cluster.leader() is successor, "the server with space to lead")
        former.kill()
        wait_for(lambda: not held_keys(client, "1/"), "the small lease to expire")
        wait_for(lambda: cluster.metrics(cluster.leader())["expiries_postponed"] == 1, "a postponed expiry")
        assert len(held_keys(client)) == 120
        assert retry(lambda: client.kv_delete("held/0/0")).ok
        run_coordctl(cluster, "operator", "history", "off")
        wait_for(lambda: not held_keys(client), "the large lease to expire")
        for server in cluster.servers:
            (server.data / BALLAST).unlink()
        former.start(AS_NOBODY)
        cluster.assert_equal_states()


@pytest.mark.parametrize(("key_counts", "value_bytes"), [([1] * 50, 300_000), ([300], 16_000)], ids=["many", "largest"])
def test_leases_that_fit_the_reserve_expire_on_full_disks(
    tmp_path: Path, key_counts: list[int], value_bytes: int
) -> None:
    """By docs/reference/disks.md, the lease with 300 keys needs a reserve of 7.3 MiB."""
    with small_disks(tmp_path, 3) as cluster, cluster.client() as client:
        abandon_leases_on_full_disks(cluster, key_counts, value_bytes)
        wait_for(lambda: not held_keys(client), "the leases to expire", timeout_s=2 * TIMEOUT_S)
        for server in cluster.servers:
            (server.data / BALLAST).unlink()
        cluster.assert_equal_states()


def fill_disks_before_keys_expire(cluster: ServerCluster, client: Client, small_keys: int, left_mib: int) -> None:
    """Enable the watch history, write keys with one deadline, and fill the disks. The large keys are held/large/N."""
    retry(lambda: client.write(SetHistory()))
    deadline, size = time.monotonic() + TIMEOUT_S / 2, 0
    for name, count, value_bytes, batch in (
        ("large", 20, 500_000, 1),
        ("mid", 300, 16_000, 20),
        ("small", small_keys, 50, 250),
    ):
        size += count * value_bytes
        for first in range(0, count, batch):
            ttl_ms = round((deadline - time.monotonic()) * 1000)
            puts = (KvPut(f"held/{name}/{first + n}", bytes(value_bytes), ttl_ms=ttl_ms) for n in range(batch))
            retry(partial(client.write, Transaction(tuple(Step(change=put) for put in puts))))
    fill_all_to_reserve(cluster, client, size, left_mib)
    assert held_keys(client, "large/"), "the disks were filled too late; raise COORDD_TIMEOUT_FACTOR"


def count_elections(cluster: ServerCluster) -> int:
    """Count the terms, except those in which a full leader has handed over to a server with space."""
    term = max(int(cluster.metrics(server)["term"]) for server in cluster.servers)
    return term - sum(server.log.count("event=transfer ") for server in cluster.servers)


@pytest.mark.parametrize(("small_keys", "versions"), [(20_000, False), (250, True)])
def test_keys_with_a_ttl_expire_on_full_disks(tmp_path: Path, small_keys: int, versions: bool) -> None:
    """The watch history copies the deleted values, which take more than the space that is left."""
    with small_disks(tmp_path, 3) as cluster, cluster.client() as client:
        if versions:
            retry(lambda: client.write(EnableVersions("held/")))
        fill_disks_before_keys_expire(cluster, client, small_keys, left_mib=10)
        elections = count_elections(cluster)
        wait_for(lambda: not cluster.metrics(cluster.leader())["keys"], "the keys to expire", timeout_s=2 * TIMEOUT_S)
        wait_for(lambda: count_elections(cluster) <= elections, "a logged transfer for each new term")
        for server in cluster.servers:
            (server.data / BALLAST).unlink()
        cluster.assert_equal_states()


def test_keys_whose_expiry_does_not_fit_delay_no_others(tmp_path: Path) -> None:
    """With a reserve of 2 MiB, the leader must split its chunks, and some large keys don't fit even alone."""
    with small_disks(tmp_path, 3, reserve_mib=2) as cluster, cluster.client() as client:
        fill_disks_before_keys_expire(cluster, client, 250, left_mib=2)
        wait_for(
            lambda: held_keys(client) == held_keys(client, "large/"),
            "the other keys to expire",
            timeout_s=2 * TIMEOUT_S,
        )
        wait_for(lambda: cluster.metrics(cluster.leader())["overdue_keys"] == len(held_keys(client)), "the metric")
        run_coordctl(cluster, "operator", "history", "off")
        wait_for(lambda: not held_keys(client), "the large keys to expire")
        for server in cluster.servers:
            (server.data / BALLAST).unlink()
        cluster.assert_equal_states()


def fill_with_keys(cluster: ServerCluster) -> None:
    with cluster.client(timeout=3.0) as client:
        write_until_refused(client, (f"many/{number}" for number in range(1000)))


def test_disk_full_of_services_accepts_new_ones_once_half_are_removed(tmp_path: Path) -> None:
    with small_disks(tmp_path, 3, 32) as cluster, cluster.client(timeout=5.0) as client:
        meta = {f"m{number}": "x" * 500 for number in range(30)}
        names = [f"s{number}" for number in range(2000)]

        def register(name: str) -> None:
            client.write(Register("n", "10.0.0.1", services=(ServiceDefinition(name, name, meta=meta),)))

        registered: list[str] = []

        def fill_up() -> bool:
            try:
                while True:
                    register(names[len(registered)])
                    registered.append(names[len(registered)])
            except TRANSIENT_ERRORS as error:
                return isinstance(error, BusyError) and "no space" in str(error)

        wait_for(fill_up, "a refusal because the disk is full")
        for name in registered[::2]:
            wait_for(lambda name=name: client.write(Deregister("n", service_id=name)).index, "a removal")
        wait_for(lambda: accepts_write(client), "a write")
        register("new")


def test_too_small_volume_is_refused_at_the_first_start(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small", 16) as small, ServerCluster(tmp_path / "cluster", 1) as cluster:
        [server] = cluster.servers
        server.config.write_text(server.config.read_text().replace(str(server.data), str(small / "data")))
        server.start()
        wait_for(lambda: not server.running, "the server to exit")
        assert "on a volume of 16 MiB, and a server needs 24" in server.log


def accepts_write(client: Client) -> bool:
    try:
        return client.kv_put("new", b"value").ok
    except CoorddError:
        return False


def write_until_refused(client: Client, keys: Iterable[str] = repeat("big")) -> None:
    """Write until the disk is reported full. Before that, a write may also have an unknown outcome."""

    def attempt() -> bool:
        try:
            for key in keys:
                client.kv_put(key, os.urandom(200_000))
        except TRANSIENT_ERRORS as error:
            return isinstance(error, BusyError) and "no space" in str(error)
        return False

    wait_for(attempt, "a refusal because the disk is full")


def test_start_on_a_full_disk_deletes_the_kept_copy_of_a_damaged_state(tmp_path: Path) -> None:
    with small_disks(tmp_path, 1) as cluster:
        [server] = cluster.servers
        with cluster.client() as client:
            client.kv_put("known", b"value")
        server.stop()
        (server.data / EVIDENCE).write_bytes(bytes(8 << 20))
        (server.data / "reserve").unlink()  # a full disk has used up the reserve
        fill(server)
        server.start(AS_NOBODY)
        assert read(cluster, server, "default") == b"value"


@pytest.mark.parametrize("crashes", [False, True])
def test_start_without_usable_space_can_be_retried(tmp_path: Path, crashes: bool) -> None:
    """Root's 5 % exceed the reserve, as they do by default on a disk of more than 1.3 GiB."""
    with small_disks(tmp_path, 1, reserve_mib=1) as cluster:
        [server] = cluster.servers
        with cluster.client() as client:
            client.kv_put("known", b"value")
        (server.kill if crashes else server.stop)()
        # On a host with one disk, every temporary directory is full too.
        one_disk = f"import tempfile; tempfile._candidate_tempdir_list = lambda: [{str(server.data)!r}]"
        for preload in ([], [one_disk]):
            ballast, logged = fill(server), len(server.log)
            server.environment = {"TMPDIR": str(server.data)} if preload else {}
            server.start([as_nobody("coordd", *preload)])
            assert server.process.wait(TIMEOUT_S) == 4
            assert "the disk is full" in server.log[logged:]
        ballast.unlink()
        server.start(AS_NOBODY)
        assert read(cluster, server, "consistent") == b"value"
        with cluster.client() as client:
            put(client, "new", b"value")
        wait_for(lambda: cluster.metrics(server)["disk_full"] is False, "the report of a full disk to end")
