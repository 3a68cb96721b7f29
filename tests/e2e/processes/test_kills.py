"""The promise: whoever is killed and whenever, an acknowledged write is there, and each took effect at most once.

Eight clients with default settings write while servers get SIGKILL. COORDD_KILLS=30,5 makes it a longer run: thirty
kills of one server, five of all three.
"""

import os
import random
import time
from pathlib import Path

import pytest

from coordd.messages.query import KvPair
from tests.e2e.cluster import ServerCluster, ServerProcess
from tests.e2e.logs import differences
from tests.e2e.writers import Book, Writers, violations
from tests.support.waiting import wait_for

ONE, ALL = (int(number) for number in os.environ.get("COORDD_KILLS", "6,1").split(","))
EXACTLY_ONCE_OFF = "from coordd.state.dedup import Clients; Clients.known_result = lambda self, header: None"


class Storm:
    """Writers at work on a cluster whose servers are killed by chance."""

    def __init__(
        self, cluster: ServerCluster, rng: random.Random, preload: list[str] | None = None, prefix: str = ""
    ) -> None:
        """`prefix`: of the keys that are written."""
        self._cluster = cluster
        self._rng = rng
        self._preload = preload
        servers = [(server.client_address, server.keys.public) for server in cluster.servers]
        self._writers = Writers(servers, prefix=prefix)

    def begin(self) -> None:
        self._writers.start()
        self.progress()

    def kill(self, victims: list[ServerProcess]) -> None:
        """At some moment; they come back at some later one."""
        self._pause(0.3)
        for server in victims:
            server.kill()
        self._pause(0.5)
        for server in victims:
            server.start(preload=self._preload)
        self.progress()

    def victim(self) -> ServerProcess:
        """The leader as often as all others together."""
        leader = self._cluster.leader()
        return self._rng.choice([leader, self._rng.choice(self._cluster.followers())])

    def end(self) -> dict[str, Book]:
        return self._writers.finish()

    def abandon(self) -> None:
        """End the writers, whatever their writes came to."""
        self._writers.stop()

    def progress(self) -> None:
        """The cluster takes writes again."""
        before = self._writers.count
        wait_for(lambda: self._writers.count >= before + 50, "acknowledged writes")

    def _pause(self, seconds: float) -> None:
        """The moment is random: nothing is waited for."""
        time.sleep(self._rng.uniform(0, seconds))


def read_all(cluster: ServerCluster, prefix: str = "") -> tuple[KvPair, ...]:
    with cluster.client() as client:
        return client.kv_list(prefix, consistency="consistent")


@pytest.mark.promised
@pytest.mark.timeout(300 + 12 * (ONE + ALL))
def test_no_kill_loses_or_doubles_a_write(cluster: ServerCluster) -> None:
    seed = random.SystemRandom().getrandbits(32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    storm = Storm(cluster, rng)
    storm.begin()
    kills = ["one"] * ONE + ["all"] * ALL
    rng.shuffle(kills)
    for kill in kills:
        storm.kill(list(cluster.servers) if kill == "all" else [storm.victim()])
    books = storm.end()
    metrics = cluster.converged()
    assert not violations(books, read_all(cluster))
    assert len({each["state_digest"] for each in metrics}) == 1
    written = sum(len(book.acknowledged) for book in books.values())
    unknown = sum(len(book.unknown) for book in books.values())
    print(f"{written} writes acknowledged, {unknown} unknown")
    committed = min(int(each["commit_index"]) for each in cluster.converged())
    for server in cluster.servers:
        assert server.stop() == 0
    assert not differences([server.data for server in cluster.servers], committed)


@pytest.mark.timeout(900)
def test_the_check_sees_a_cluster_that_does_not_remember_numbers(tmp_path: Path) -> None:
    """Exactly-once is planted off: a write that is sent again after a lost answer takes effect again."""
    seed = random.SystemRandom().getrandbits(32)
    print(f"seed {seed}")
    rng, found = random.Random(seed), list[str]()
    with ServerCluster(tmp_path) as cluster:
        cluster.bootstrap(preload=[EXACTLY_ONCE_OFF])
        for number in range(10):  # a few kills may come when no answer is on its way
            storm = Storm(cluster, rng, [EXACTLY_ONCE_OFF], f"{number}/")
            storm.begin()
            for _ in range(8):
                storm.kill([cluster.leader()])
            books = storm.end()
            cluster.converged()
            if found := violations(books, read_all(cluster, f"{number}/")):
                break
    print("\n".join(found))
    assert found
