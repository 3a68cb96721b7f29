"""The keys and backends of a proxy, which change all the time.

One transaction sets a user and a password, so a mixed pair is a state that never existed. The token
`proxy` sees only a part of the allow list's prefix and of the backends, and both parts often become empty.
"""

import asyncio
import contextlib
import io
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Coroutine

from coordd.backups.archive_file import ArchiveWriter
from coordd.client.recipes import archives
from coordd.errors import CoorddError
from coordd.messages.command import (
    Command,
    Deregister,
    KvDelete,
    KvPut,
    Register,
    ServiceDefinition,
    Step,
    Transaction,
)
from coordd.messages.query import KvGet, KvList, Query, ServiceHealth
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.views import Subject
from tests.correctness.sim.randomness import SeededRandom

PROXY = "proxy"
WRITTEN_PREFIX = "written/"
_RULES = {
    "service_prefix": {"": "read"},
    "node_prefix": {"a": "read"},
    "key": {"lb/user": "read", "lb/password": "read"},
    "key_prefix": {"lb/allow/": "read", WRITTEN_PREFIX: "write"},
}
_GUESTS, _VISIBLE_NODES, _HIDDEN_NODE = ("lb/allow/x", "lb/allow/y"), ("a0", "a1"), "b0"
_TIMEOUT_S = 1.0


def _keys(name: str, query: Query) -> Subject:
    return Subject(name, query, lambda result: frozenset((pair.key, pair.value.decode()) for pair in result.pairs))


LOST_NODE = _VISIBLE_NODES[1]
PROXY_KEYS = _keys("the proxy's keys", KvList("lb/"))
USER = _keys("the user", KvGet("lb/user"))
ALLOWED = _keys("the allow list", KvList("lb/allow"))
BACKENDS = Subject(
    "backends",
    ServiceHealth("web"),
    lambda health: frozenset((entry.node.node, str(entry.service.service.port)) for entry in health.entries),
)


class Workload:
    def __init__(self, cluster: SimulatedCluster, rng: SeededRandom) -> None:
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._rng = rng
        self._versions = itertools.count(1)
        self._lists = asyncio.Lock()

    async def provision(self) -> None:
        """Fill an empty cluster, and take a backup of it."""
        self._cluster.token = ""
        await self._cluster.enable_acls()
        await self._cluster.put_token(PROXY, _RULES)
        self._client = self._cluster.client()
        commands = [self._credentials(), self._backend(_HIDDEN_NODE), *self._entries()]
        await asyncio.gather(*map(self._client.write, commands))
        writer = ArchiveWriter(io.BytesIO())
        self._backup = writer.unpacked(await self._client.follow(archives.save(writer)))

    def writers(self) -> list[Coroutine[None, None, None]]:
        return [self._rotate_credentials(), self._change_lists()]

    async def restore(self) -> None:
        await self._client.follow(archives.restore(self._backup.meta.info, self._backup.chunks()))

    async def empty_lists(self, seconds: float) -> None:
        """Remove all that the token sees of both lists, and leave them empty for this long."""
        async with self._lists:
            await asyncio.gather(*map(self._write, self._removals()))
            await asyncio.sleep(seconds)

    @contextlib.asynccontextmanager
    async def hiding_a_backend(self, quiet_s: float) -> AsyncIterator[None]:
        """Take the token's permission for `LOST_NODE`, and change the other backend. The lost one may be
        removed just before the permission returns, so that the grant changes no result. The lists
        then stay unchanged for `quiet_s`."""
        rng, (visible, hidden) = self._rng.branch("hiding"), _VISIBLE_NODES
        async with self._lists:
            await self._write(self._backend(hidden))
            await asyncio.sleep(1.0)
            await self._cluster.put_token(PROXY, _RULES | {"node_prefix": {visible: "read"}})
            await self._write(rng.choice([self._backend(visible), Deregister(visible, service_id="web")]))
            yield
            if rng.happens(0.5):
                await self._write(Deregister(hidden, service_id="web"))
            await self._cluster.put_token(PROXY, _RULES)
            await asyncio.sleep(quiet_s)

    async def _rotate_credentials(self) -> None:
        rng = self._rng.branch("credentials")
        while True:
            await asyncio.sleep(rng.choice([0.01, 1.0, 2.0]) * rng.uniform(0.5, 1.5))
            await self._write(self._credentials())

    async def _change_lists(self) -> None:
        rng = self._rng.branch("lists")
        while True:
            await asyncio.sleep(rng.expovariate(1.0))
            async with self._lists:
                if rng.happens(0.1):  # a change of ACLs that takes nothing from the token
                    with contextlib.suppress(CoorddError):
                        await self._cluster.put_token(rng.choice([PROXY, "other"]), _RULES)
                else:
                    await self._write(rng.choice([*self._entries(), *self._removals(), self._backend(_HIDDEN_NODE)]))

    def _credentials(self) -> Transaction:
        version = b"%d" % next(self._versions)
        return Transaction(tuple(Step(change=KvPut(key, version)) for key in ("lb/user", "lb/password")))

    def _backend(self, node: str) -> Register:
        return Register(node, "203.0.113.1", services=(ServiceDefinition("web", "web", port=next(self._versions)),))

    def _entries(self) -> list[Command]:
        return [*(KvPut(key, b"%d" % next(self._versions)) for key in _GUESTS), *map(self._backend, _VISIBLE_NODES)]

    def _removals(self) -> list[Command]:
        return [*map(KvDelete, _GUESTS), *(Deregister(node, service_id="web") for node in _VISIBLE_NODES)]

    async def _write(self, command: Command) -> None:
        with contextlib.suppress(CoorddError):
            await self._client.write(command, numbered=False, timeout=_TIMEOUT_S)
            self.counts["writes"] += 1
