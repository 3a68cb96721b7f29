"""A write workload on a cluster whose servers are killed at random moments."""

import random
import time

from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.writers import Writers


class KillWorkload:
    def __init__(
        self, cluster: ServerCluster, rng: random.Random, preload: list[str] | None = None, prefix: str = ""
    ) -> None:
        self._cluster = cluster
        self._rng = rng
        self._preload = preload
        self.writers = Writers(cluster.seeds, prefix=prefix)

    def begin(self) -> None:
        self.writers.start()
        self.writers.wait_for_progress()

    def kill(self, victims: list[ServerProcess]) -> None:
        """Kill these servers after a random delay, restart them after another, and wait for writes."""
        self._sleep_up_to(0.3)
        for server in victims:
            server.kill()
        self._sleep_up_to(0.5)
        for server in victims:
            server.start(preload=self._preload)
        self.writers.wait_for_progress()

    def victim(self) -> ServerProcess:
        """Pick the leader or a follower, with equal probability."""
        leader = self._cluster.leader()
        return self._rng.choice([leader, self._rng.choice(self._cluster.followers())])

    def _sleep_up_to(self, seconds: float) -> None:
        time.sleep(self._rng.uniform(0, seconds))
