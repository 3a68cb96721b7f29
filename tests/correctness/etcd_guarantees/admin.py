"""Operations in coordd's own protocol: direct writes, permission changes, restores and the agents' replica metrics."""

import asyncio
import hashlib
import json
import tempfile
from collections.abc import Sequence
from contextlib import suppress

from coordd.backups.archive_file import ArchiveWriter
from coordd.client import request_types
from coordd.client._async.run import follow_async
from coordd.client.cluster_connection import ClusterConnection
from coordd.client.recipes import archives
from coordd.errors import CoorddError
from coordd.messages.archive import ArchiveInfo
from coordd.messages.client import Info, InfoRequest, Written
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from coordd.messages.keyspace import GetHistory, HistoryInfo, KvChange, KvOutcome, Put, SetHistory
from tests.support.waiting import TIMEOUT_S

ADMIN_TOKEN, READER_TOKEN = "admin-secret", "reader-secret"


class Admin:
    def __init__(self, servers: Sequence[str], agent_sockets: Sequence[str]) -> None:
        self._client = ClusterConnection(servers, token=ADMIN_TOKEN, timeout=TIMEOUT_S)
        self._agents = [ClusterConnection(agent=path, token=ADMIN_TOKEN, timeout=1) for path in agent_sockets]
        self._replica_reads = [0] * len(self._agents)
        self._archive: tuple[ArchiveInfo, list[bytes]] | None = None

    def close(self) -> None:
        for client in (self._client, *self._agents):
            client.close()

    async def prepare(self) -> None:
        """Enable access control, and save the state, which has no keys yet."""
        while not await self._has_history():  # noqa: ASYNC110  until the feature level has risen
            await asyncio.sleep(0.1)
        await self._client.write(AclBootstrap("admin", _hash(ADMIN_TOKEN)))
        await self.set_reader_access("read")
        await self._client.write(AclPutToken("reader", _hash(READER_TOKEN), ("reader",)))
        with tempfile.TemporaryFile() as spool:
            writer = ArchiveWriter(spool)
            info = await follow_async(archives.save(writer), self._client.ask)
            self._archive = info, list(writer.unpacked(info).chunks())

    async def _has_history(self) -> bool:
        with suppress(CoorddError):
            await self._client.write(SetHistory(first_use=True))
            history = (await self._client.read(GetHistory())).value
            return isinstance(history, HistoryInfo) and history.enabled
        return False

    async def set_reader_access(self, access: str) -> None:
        await self._client.write(AclPutPolicy("reader", json.dumps({"key_prefix": {"": access}})))

    async def put(self, key: str, value: str) -> int | None:
        """Return the revision of a put, or None if it is unknown."""
        body = request_types.write_body(KvChange(Put(key, value.encode())))
        with suppress(CoorddError):
            reply = await self._client.send(body, token=ADMIN_TOKEN, timeout=0.5)
            if isinstance(reply, Written) and isinstance(reply.result, KvOutcome):
                return reply.result.revision
        return None

    async def restore(self) -> int:
        """Restore the state without keys, and return the revision at which that took effect."""
        assert self._archive is not None
        return await follow_async(archives.restore(*self._archive), self._client.ask)

    async def new_replica_reads(self, endpoint: int) -> int:
        """Return how many reads an agent's replicas have answered since the last call."""
        with suppress(CoorddError):
            info = request_types.expect(await self._agents[endpoint].request(InfoRequest()), Info)
            before, total = self._replica_reads[endpoint], int(info.figures.get("key_replica_reads", 0))
            self._replica_reads[endpoint] = total
            return total - before if total >= before else total  # the agent has restarted
        return 0


def _hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()
