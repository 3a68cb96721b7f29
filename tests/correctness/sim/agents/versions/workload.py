"""Random writes through Consul's API, etcd's API, and the library over HTTP and the agent's socket."""

import asyncio
import base64
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any
from urllib.parse import quote, urlencode

from coordd.client.aio import AsyncClient
from coordd.client.async_http_client import AsyncHttpClient
from coordd.errors import CoorddError
from coordd.messages.command import KvDelete, KvDeleteTree, KvPut, Step
from coordd.messages.keyspace import lease_number, prefix_end
from tests.correctness.sim.agents.applications.processes import Process
from tests.correctness.sim.agents.cluster import MANAGEMENT_TOKEN, SimulatedCluster
from tests.correctness.sim.agents.grpc import GrpcError
from tests.correctness.sim.agents.versions.model import Model
from tests.correctness.sim.agents.versions.replay import Replay
from tests.correctness.sim.agents.versions.tokens import TOKENS, access
from tests.correctness.sim.randomness import SeededRandom
from tests.support.deletions import ATOMIC_KEYS

CONFIG, NESTED, SHORT_LIVED, LARGE, TREE = "cfg/", "cfg/db/", "tmp/", "large/", "tree/"
_DIRECTORIES = (CONFIG, NESTED, "cfg/secret/", SHORT_LIVED, "plain/")
KEYS = ("cfg", *(directory + name for directory in _DIRECTORIES for name in ("a", "ab", "b ü")))
LARGE_KEYS = tuple(f"{LARGE}{number}" for number in range(6))
APIS = ("Consul", "etcd", "library", "library")
"""The library counts twice, for its two transports."""
_BARRIER = "barrier"
_TRANSACTION_STEPS = 64

Library = AsyncClient | AsyncHttpClient
Write = KvPut | KvDelete | KvDeleteTree


class _HttpError(Exception):
    pass


class Workload:
    def __init__(
        self, cluster: SimulatedCluster, model: Model, replay: Replay, rng: SeededRandom, counts: Counter[str]
    ) -> None:
        self._cluster = cluster
        self._model = model
        self._replay = replay
        self._rng = rng
        self._counts = counts
        self._hosts = list(cluster.hosts.values())
        self._clients = {(host, token): host.client(token) for host in self._hosts for token in TOKENS}
        self._apis = {"Consul": self._send_consul, "etcd": self._send_etcd, "library": self._send_native}
        self._subject_locks: dict[str, asyncio.Lock] = {}
        replay.senders[_BARRIER] = MANAGEMENT_TOKEN

    async def write_randomly(self) -> None:
        rng, token = self._rng, self._rng.choice(TOKENS)
        if rng.happens(0.1):
            await (self._end_session(token) if len(self._replay.sessions) > 3 else self._create_session(token))
        elif rng.happens(0.08):
            await self._send(token, self._rewrite_directory())
        else:
            await self._send(token, [self._draw_write(token) for _ in range(rng.choice((1, 1, 1, 2, 3, 5)))])

    async def write_large_value(self) -> None:
        rng = self._rng
        [key] = rng.choices(LARGE_KEYS, (16, 8, 4, 2, 1, 1))  # the rare keys lose even their current version
        write = KvPut(key, rng.randbytes(8) * rng.randrange(30_000, 64_000))
        await self._send("app", [write], rng.choice(("Consul", "library")))

    async def fill_tree(self) -> None:
        count = self._rng.choice((ATOMIC_KEYS + 1, 300, 2 * ATOMIC_KEYS, 530))
        puts = [KvPut(f"{TREE}{number:03}", self._rng.randbytes(2)) for number in range(count)]
        for start in range(0, count, _TRANSACTION_STEPS):
            await self._send("deploy", puts[start : start + _TRANSACTION_STEPS])

    async def delete_tree(self, api: str) -> None:
        await self._send("deploy", [KvDeleteTree(TREE)], api)

    async def write_into_tree(self) -> None:
        """Write a key of the first or the second step of the tree's deletion, or a new key."""
        rng = self._rng
        key = f"{TREE}{rng.choice((0, ATOMIC_KEYS, 900)) + rng.randrange(4):03}"
        await self._send("deploy", [KvPut(key, rng.randbytes(4))])

    async def with_library(self, token: str, use: Callable[[Library], Awaitable[None]]) -> None:
        """Call `use` with a client of a random agent, over its socket or over HTTP."""
        host = self._rng.choice(self._hosts)
        process = Process(self._cluster, host, "application")

        async def use_http() -> None:
            async with AsyncHttpClient(process.url, token=token) as client:
                await use(client)

        await (process.run_task(use_http()) if self._rng.happens(0.5) else use(self._clients[host, token]))

    def _draw_write(self, token: str) -> Write:
        rng = self._rng
        key = rng.choice([key for key in KEYS if access(token, key) == "write" or rng.happens(0.05)])
        pair = self._model.pairs.get(key)
        cas = (pair.modify_index if pair else 0) + rng.happens(0.2) if rng.happens(0.25) else None
        if rng.happens(0.2):
            return KvDelete(key, cas) if rng.happens(0.8) else KvDeleteTree(key[: key.rfind("/") + 1] or key)
        value = pair.content.value if pair and rng.happens(0.2) else rng.choice((b"", b"on", rng.randbytes(6)))
        flags = rng.choice((0, 0, 0, 7, 2**64 - 1))
        if pair and pair.session and rng.happens(0.2):
            return KvPut(key, value, flags, release=pair.session)
        if self._replay.sessions and rng.happens(0.35):
            return KvPut(key, value, flags, acquire=rng.choice(list(self._replay.sessions)))
        return KvPut(key, value, flags, cas)

    def _rewrite_directory(self) -> list[Write]:
        """Return a transaction that deletes a prefix, and writes most of its keys again unchanged."""
        prefix = self._rng.choice(_DIRECTORIES)
        keys = [key for key in self._model.pairs if key.startswith(prefix) and self._rng.happens(0.8)]
        return [KvDeleteTree(prefix), *(KvPut(key, *self._model.pairs[key].content) for key in keys)]

    async def _send(self, token: str, writes: Sequence[Write], api: str = "") -> None:
        """Send one write, or several as a transaction."""
        api = api or self._rng.choice(APIS)
        kind = type(writes[0]).__name__ if len(writes) == 1 else "transaction"
        await self._attempt(f"{api} {kind}", token, _name(writes[0]), lambda: self._apis[api](token, writes))

    async def _attempt(self, kind: str, token: str, subject: str, send: Callable[[], Awaitable[object]]) -> None:
        """Send a request once no other has its subject, by which the model finds the author."""
        async with self._subject_locks.setdefault(subject, asyncio.Lock()):
            self._replay.senders[subject] = token
            try:
                await send()
            except (CoorddError, GrpcError, _HttpError) as error:
                self._cluster.record(token, f"{kind} of {subject}: {error!r}")
                self._counts["requests: refused"] += 1
                await self.barrier()
            else:
                self._counts[f"requests: {kind}"] += 1
            del self._replay.senders[subject]

    async def barrier(self) -> None:
        """Commit an entry. Afterwards the model has the present time, and a failed write can't commit."""
        await self._clients[self._hosts[0], MANAGEMENT_TOKEN].write(KvDelete(_BARRIER), timeout=60)

    async def _send_native(self, token: str, writes: Sequence[Write]) -> None:
        async def send(client: Library) -> None:
            if len(writes) > 1:
                await client.transact(tuple(Step(change=write) for write in writes))
            elif isinstance(writes[0], KvDeleteTree) and self._rng.happens(0.5):
                await client.kv_delete_prefix(writes[0].prefix)
            else:
                await client.write(writes[0])

        await self.with_library(token, send)

    async def _send_consul(self, token: str, writes: Sequence[Write]) -> None:
        if len(writes) > 1:
            await self._http(token, "PUT", "/v1/txn", [{"KV": _consul_operation(write)} for write in writes])
            return
        [write] = writes
        options = {name: getattr(write, name, None) for name in ("flags", "cas", "acquire", "release")}
        query = urlencode({name: value for name, value in options.items() if value is not None})
        target = f"/v1/kv/{quote(_name(write))}?{'recurse' if isinstance(write, KvDeleteTree) else query}"
        await self._http(token, "PUT" if isinstance(write, KvPut) else "DELETE", target, getattr(write, "value", b""))

    async def _send_etcd(self, token: str, writes: Sequence[Write]) -> None:
        leases = [*filter(None, map(lease_number, self._replay.sessions))]
        lease = self._rng.choice([0, *leases])
        if len(writes) == 1:
            method = "KV/Put" if isinstance(writes[0], KvPut) else "KV/DeleteRange"
            await self._grpc(token, method, **_etcd_fields(writes[0], lease))
            return
        key = _name(writes[-1])
        pair = self._model.pairs.get(key)
        compare = {"key": key.encode(), "target": "MOD", "mod_revision": pair.modify_index if pair else 0}
        operations = [
            {"request_put" if isinstance(write, KvPut) else "request_delete_range": _etcd_fields(write, lease)}
            for write in writes
        ]
        await self._grpc(token, "KV/Txn", compare=[compare], success=operations, failure=operations[1:])

    async def _create_session(self, token: str) -> None:
        if self._rng.happens(0.5):
            ttl = self._rng.choice((2, 600))
            await self._attempt("lease grant", token, "", lambda: self._grpc(token, "Lease/LeaseGrant", TTL=ttl))
            return
        behavior = self._rng.choice(("delete", "release"))
        body = {"Behavior": behavior, "TTL": "10s", "LockDelay": "0s", "NodeChecks": []}
        await self._attempt("session create", token, "", lambda: self._http(token, "PUT", "/v1/session/create", body))

    async def _end_session(self, token: str) -> None:
        session = self._rng.choice(list(self._replay.sessions))
        if lease := lease_number(session):
            await self._attempt(
                "lease revoke", token, session, lambda: self._grpc(token, "Lease/LeaseRevoke", ID=lease)
            )
        else:
            target = f"/v1/session/destroy/{session}"
            await self._attempt("session destroy", token, session, lambda: self._http(token, "PUT", target))

    async def _http(self, token: str, method: str, target: str, body: object = b"") -> None:
        response = await self._rng.choice(self._hosts).http(method, target, body, token=token)
        if response.status != 200:
            raise _HttpError(response.status, response.text)

    async def _grpc(self, token: str, method: str, **fields: Any) -> None:
        await self._rng.choice(self._hosts).etcd(f"etcdserverpb.{method}", token, **fields)


def _name(write: Write) -> str:
    return write.prefix if isinstance(write, KvDeleteTree) else write.key


def _consul_operation(write: Write) -> dict[str, object]:
    if isinstance(write, KvDeleteTree):
        return {"Verb": "delete-tree", "Key": write.prefix}
    if isinstance(write, KvDelete):
        return {"Verb": "delete" if write.cas is None else "delete-cas", "Key": write.key, "Index": write.cas or 0}
    return {
        "Verb": "lock" if write.acquire else "unlock" if write.release else "set" if write.cas is None else "cas",
        "Key": write.key,
        "Value": base64.b64encode(write.value).decode(),
        "Flags": write.flags,
        "Index": write.cas or 0,
        "Session": write.acquire or write.release or "",
    }


def _etcd_fields(write: Write, lease: int) -> dict[str, Any]:
    if isinstance(write, KvPut):
        return {"key": write.key.encode(), "value": write.value, "lease": lease}
    end = prefix_end(write.prefix) if isinstance(write, KvDeleteTree) else ""
    return {"key": _name(write).encode(), "range_end": end.encode()}
