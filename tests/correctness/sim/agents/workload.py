"""The writes of a run, which never stop.

The service `web` is large and always in a rolling deployment. Everything else is small, and changes
back and forth, so that results return to earlier content. The token `team` sees the nodes `a…`, and
not the nodes `b…`, unless the operator has just changed its policy.
"""

import asyncio
import contextlib
import io
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine

from coordd.backups.archive_file import ArchiveWriter
from coordd.client.recipes import archives
from coordd.errors import CoorddError
from coordd.messages.client import TransferRequest
from coordd.messages.command import (
    AclDeleteToken,
    CheckDefinition,
    CheckStatus,
    Command,
    Deregister,
    KvDelete,
    KvPut,
    Register,
    ServiceDefinition,
)
from coordd.messages.groups import AddGroup, MoveKeys, RemoveGroup
from coordd.messages.keyspace import SetHistory
from tests.correctness.sim.agents.cluster import SimulatedCluster, accessor_of
from tests.correctness.sim.agents.expiry.keys import ExpiringKeys
from tests.correctness.sim.agents.views import ETCD_PREFIX
from tests.correctness.sim.randomness import SeededRandom

TEAM = "team"
_TEAM_RULES = {
    "service_prefix": {"": "read"},
    "node_prefix": {"a": "read"},
    "key_prefix": {"app/": "read", "app/secret/": "deny", ETCD_PREFIX: "read"},
}
_POLICY_CHANGES = (
    {},
    {"node_prefix": {"a0": "read", "a1": "read"}},
    {"node_prefix": {"": "read"}, "key_prefix": {"": "read"}},
    {"key_prefix": {"app/": "read", "app/flag": "deny"}},
)
_TIMEOUT_S = 1.0
_OUTAGE_S = 3.5
"""How long the operator makes views unreadable: longer than their readers may go without noticing."""


class Workload:
    def __init__(
        self, cluster: SimulatedCluster, rng: SeededRandom, expiring: ExpiringKeys, *, instances: int, rate: float
    ) -> None:
        """`web` has this many instances, of which `rate` change each second."""
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._rng = rng
        self._expiring = expiring
        self._nodes = [f"{'ab'[number % 3 == 2]}{number}" for number in range(instances)]
        self._rate = rate
        self._versions = itertools.count(1)

    async def provision(self) -> None:
        """Fill an empty cluster, and take a backup of it."""
        self._cluster.token = ""
        await self._cluster.enable_acls()
        await self._cluster.put_token(TEAM, _TEAM_RULES)
        self._client = self._cluster.client()
        commands = [SetHistory(), _instance("api", "a0", next(self._versions), "v1"), KvPut("app/name", b"")]
        await asyncio.gather(*map(self._client.write, [*commands, *map(self._deployment, self._nodes)]))
        await self.take_backup()

    async def take_backup(self) -> None:
        writer = ArchiveWriter(io.BytesIO())
        self._backup = writer.unpacked(await self._client.follow(archives.save(writer)))

    async def raise_index(self) -> None:
        """Write more entries than a new cluster will.

        Otherwise a reader that waits for the lost cluster's index would recover by accident.
        """
        await asyncio.gather(*(self._client.write(KvPut("filler", b""), numbered=False) for _ in range(250)))

    def writers(self) -> list[Coroutine[None, None, None]]:
        return [
            self._deploy(),
            self._write_keys(),
            self._expiring.write(lambda: self._client, self._rng.branch("expiring"), ttls=(1.0, 2.0), interval_s=2.0),
            self._operate(),
            self._alternate(_instance("api", "a1", 1, "v1", "new"), Deregister("a1", service_id="api")),
            self._alternate(_instance("api", "b9", 1, "v1"), Deregister("b9")),
            self._alternate(_instance("canary", "a0", 1), Deregister("a0", service_id="canary")),
            self._alternate(_health("a0", "critical"), _health("a0", "passing")),
            self._alternate(KvPut("app/flag", b""), KvDelete("app/flag")),
            self._alternate(KvPut("app/secret/key", b""), KvDelete("app/secret/key")),
        ]

    async def write(self, command: Command) -> None:
        with contextlib.suppress(CoorddError):
            await self._client.write(command, numbered=False, timeout=_TIMEOUT_S)
            self.counts["writes"] += 1

    def _deployment(self, node: str) -> Register:
        return _instance("web", node, next(self._versions), "canary" if node in self._nodes[:3] else "stable")

    async def _deploy(self) -> None:
        rng = self._rng.branch("deploy")
        for node in itertools.cycle(self._nodes):
            nodes = rng.sample(self._nodes, len(self._nodes) // 2) if rng.happens(0.02) else [node]
            remove = rng.happens(0.1)
            await asyncio.gather(
                *(
                    self.write(Deregister(node, service_id="web") if remove else self._deployment(node))
                    for node in nodes
                )
            )
            await asyncio.sleep(rng.uniform(0.5, 1.5) / self._rate)

    async def _write_keys(self) -> None:
        rng = self._rng.branch("keys")
        while True:
            key = ETCD_PREFIX + rng.choice(["a", "b", "c", "logs/d"])
            await self.write(KvDelete(key) if rng.happens(0.2) else KvPut(key, b"%d" % next(self._versions)))
            await asyncio.sleep(rng.expovariate(1.0))

    async def _alternate(self, change: Command, undo: Command) -> None:
        rng = self._rng.branch(change)
        for command in itertools.cycle([change, undo]):
            await asyncio.sleep(rng.choice([0.1, 1.0, 4.0, 10.0]) * rng.uniform(0.5, 1.5))
            await self.write(command)

    # --- the operator -------------------------------------------------------------------------------------------------

    async def _operate(self) -> None:
        rng = self._rng.branch("operator")
        operations: dict[str, Callable[[], Awaitable[object]]] = {
            "policy change": lambda: self._cluster.put_token(TEAM, _TEAM_RULES | rng.choice(_POLICY_CHANGES)),
            "token deletion": self._delete_token,
            "leadership transfer": lambda: self._client.request(TransferRequest()),
            "restore": lambda: self._client.follow(archives.restore(self._backup.meta.info, self._backup.chunks())),
            "history off": self._disable_history,
            "move to a Raft group": self._move_keys,
        }
        names = rng.sample(list(operations), 3)
        while True:
            await asyncio.sleep(rng.uniform(0.5, 5.0))
            name = rng.choice(names)
            self._cluster.record("user", name)
            with contextlib.suppress(CoorddError):
                await operations[name]()
                self.counts[name] += 1

    async def _delete_token(self) -> None:
        await self.write(AclDeleteToken(accessor_of(TEAM)))
        await asyncio.sleep(_OUTAGE_S)
        await self._cluster.put_token(TEAM, _TEAM_RULES)

    async def _disable_history(self) -> None:
        await self.write(SetHistory(enabled=False))
        await asyncio.sleep(_OUTAGE_S)
        await self.write(SetHistory())

    async def _move_keys(self) -> None:
        """Move some of the watched keys to a Raft group, and back.

        The group has no servers, so the commands are proposed directly at the leader.
        """
        self._propose(AddGroup("logs", "dc1", "secret"), MoveKeys(f"{ETCD_PREFIX}logs/", "logs"))
        await asyncio.sleep(_OUTAGE_S)
        self._propose(RemoveGroup("logs", lost=True))

    def _propose(self, *commands: Command) -> None:
        if self._cluster.has_leader:
            leader = self._cluster.leader
            for command in commands:
                leader.act(leader.incarnation, leader.parts.clients.writes.propose, command, leader.now())


def _instance(service: str, node: str, port: int, *tags: str) -> Register:
    definition = ServiceDefinition(service, service, tags, port=port)
    check = CheckDefinition(f"{service}-alive", "alive", "passing", service)
    return Register(node, "203.0.113.1", services=(definition,), checks=(check,))


def _health(node: str, status: CheckStatus) -> Register:
    return Register(node, "203.0.113.1", checks=(CheckDefinition("disk", "disk", status),))
