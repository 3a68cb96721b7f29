"""A client of etcd's Watch service, and faults of the cluster behind it."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from coordd.errors import NoLeaderError
from coordd.messages.client import Read, ReplyBody
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.watch import METHODS
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.support.cluster import secret_hash
from tests.unit.agent.support.proxy import Forward

(WATCH,) = METHODS
GO = "grpc-go/1.71.1"


class WatchStream:
    """A client's watch stream, which it reads only on demand."""

    def __init__(self, etcd: EtcdApi, token: str = "", user_agent: str = "") -> None:
        self._requests: asyncio.Queue[Any] = asyncio.Queue()
        self.caller = Caller(etcd.backend, token)
        self.caller.user_agent = user_agent
        self._responses = WATCH.run(self.caller, self._send())

    async def _send(self) -> AsyncIterator[Any]:
        while True:
            yield await self._requests.get()

    async def __aenter__(self) -> WatchStream:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._responses.aclose()

    def send(self, **fields: Any) -> None:
        self._requests.put_nowait(wire.WatchRequest(**fields))

    async def next(self) -> Any:
        return wire.WatchResponse.FromString((await asyncio.wait_for(anext(self._responses), 60)).SerializeToString())

    async def create(self, **fields: Any) -> Any:
        self.send(create_request=fields)
        return await self.next()

    async def progress(self) -> Any:
        self.send(progress_request={})
        return await self.next()

    async def values(self, count: int) -> list[bytes]:
        values: list[bytes] = []
        while len(values) < count:
            response = await self.next()
            assert not response.canceled
            values += [event.kv.value for event in response.events]
        return values


async def put(etcd: EtcdApi, key: bytes, value: bytes = b"") -> int:
    """Write a key, and return its revision."""
    return int((await etcd.call("Put", key=key, value=value)).header.revision)


def before_reads(etcd: EtcdApi, hook: Callable[[Read], Awaitable[None]]) -> None:
    """Await `hook` before the cluster answers a read. The hook may delay the read, or raise its error."""

    async def handle(read: Read, forward: Forward) -> ReplyBody:
        await hook(read)
        return await forward(read)

    etcd.proxy.intercept(Read, handle)


async def require_stale(read: Read) -> None:
    """Fail like a cluster without a quorum."""
    if read.consistency != "stale":
        raise NoLeaderError("no leader")


async def add_reader(etcd: EtcdApi, prefix: str) -> str:
    """Enable access control, and return a token with the policy `reader`, which may read a prefix."""
    await etcd.backend.refresh()
    etcd.state.done(AclBootstrap("root", secret_hash("root")))
    etcd.state.done(AclPutPolicy("reader", json.dumps({"key_prefix": {prefix: "read"}})))
    etcd.state.done(AclPutToken("reader", secret_hash("secret"), ("reader",)))
    return "secret"
