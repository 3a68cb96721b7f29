"""etcd's Maintenance service: hashes and snapshots."""

import hashlib
import io
from collections.abc import AsyncIterator
from typing import Any

import pytest

from coordd.backups import archive_file
from coordd.errors import InvalidError
from coordd.messages.client import Body, Info, InfoRequest, ReplyBody
from coordd_agent.etcd import members
from coordd_agent.etcd.caller import Caller
from tests.unit.agent.etcd.served import Etcd


async def test_hash_changes_only_with_the_keys(etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    """The digest of the whole state changes whenever an agent starts."""
    original = etcd.state._reply

    async def reply(body: Body, token: str) -> ReplyBody:
        is_info = isinstance(body, InfoRequest)
        return Info({"state_digest": str(etcd.state.world.index)}) if is_info else await original(body, token)

    monkeypatch.setattr(etcd.state, "_reply", reply)
    await etcd.call("Put", key=b"a")
    before = (await etcd.call("Hash")).hash
    await etcd.call("LeaseGrant", TTL=60)
    assert (await etcd.call("Hash")).hash == before
    await etcd.call("Put", key=b"a")
    assert (await etcd.call("Hash")).hash != before


async def test_snapshot_ends_with_its_sha256_and_is_an_archive(etcd: Etcd) -> None:
    async def request() -> AsyncIterator[Any]:
        yield None

    await etcd.call("Put", key=b"a")
    (method,) = (method for method in members.METHODS if method.name.endswith("/Snapshot"))
    snapshot = b"".join([response.blob async for response in method.run(Caller(etcd.cluster, ""), request())])
    assert (len(snapshot) % 512, snapshot[-32:]) == (32, hashlib.sha256(snapshot[:-32]).digest())
    meta = archive_file.read(archive_file.archive_of(io.BytesIO(snapshot)), io.BytesIO()).meta
    assert meta.rows["kv"] == 1
    assert archive_file.meta_of(io.BytesIO(snapshot)) == meta
    for position in (-1, -33, -200):
        damaged = bytearray(snapshot)
        damaged[position] ^= 1
        with pytest.raises(InvalidError):
            archive_file.read(io.BytesIO(damaged), io.BytesIO())
