"""A client that keeps reading from one server, and ignores timeouts and redirects.

Other clients leave a deposed leader, so they would rarely see it serve a stale read. The reads are checked at the
server, by `Invariants.read_requested` and `read_answered`.
"""

from coordd.messages.client import PROTOCOL_VERSION, Consistency, Read, ReadResult, Request
from coordd.messages.query import KvGet
from tests.correctness.sim.virtual.environment import Environment
from tests.correctness.sim.virtual.server import ClientReply, ClientRequest

NAME = "a0"
MEAN_INTERVAL_S = 0.06


class PinnedReader:
    def __init__(self, env: Environment) -> None:
        self._env = env
        self._rng = env.rng.branch(NAME)
        self._requests = 0
        self._generation = 0
        self.over = False

    def pin(self, server: str, seconds: float) -> None:
        """Read only from this server for the given time."""
        self._generation += 1
        self._read(server, self._env.schedule.now + seconds, self._generation)

    def _read(self, server: str, until: float, generation: int) -> None:
        env = self._env
        if self.over or generation != self._generation or env.schedule.now > until:
            return
        self._requests += 1
        consistency: Consistency = self._rng.choice(["default", "default", "consistent"])
        body = Read(KvGet("k0"), consistency)
        request = ClientRequest(
            NAME, Request(PROTOCOL_VERSION, self._requests, "", 2000, body), env.invariants.ledger.commit
        )
        env.network.send(NAME, server, request, once=True)
        env.schedule.after(self._rng.expovariate(1.0) * MEAN_INTERVAL_S, self._read, server, until, generation)

    def deliver(self, reply: ClientReply) -> None:
        if isinstance(reply.body, ReadResult):
            self._env.counts["operations"] += 1
            self._env.counts["completed attached reads"] += 1
