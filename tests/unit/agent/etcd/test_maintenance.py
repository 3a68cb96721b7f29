"""etcd's Maintenance service: status, hashes and snapshots."""

import hashlib
import io
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from coordd.backups import archive_file
from coordd.errors import InvalidError
from coordd.messages.client import Servers, ServerState
from coordd_agent.etcd import members
from coordd_agent.etcd.caller import Caller
from tests.support.waiting import eventually
from tests.unit.agent.etcd.served import EtcdApi


async def test_hash_changes_only_with_the_keys(etcd: EtcdApi) -> None:
    """The hash can't be the digest of the whole state, which also changes with leases and agent registrations."""
    await etcd.call("Put", key=b"a")
    before = (await etcd.call("Hash")).hash
    await etcd.call("LeaseGrant", TTL=60)
    assert (await etcd.call("Hash")).hash == before
    await etcd.call("Put", key=b"a")
    assert (await etcd.call("Hash")).hash != before


@pytest.mark.parametrize(("reported", "expected"), [(1024, 1024), (0, 4096)])
async def test_status_reports_bytes_in_use_if_known(etcd: EtcdApi, reported: int, expected: int) -> None:
    state = ServerState(1, 1, 4096, disk_full=False, bytes_in_use=reported)
    etcd.proxy.on_reply = lambda request, reply: replace(reply, state=state) if isinstance(reply, Servers) else reply
    status = await etcd.call("Status")
    assert (status.dbSize, status.dbSizeInUse) == (4096, expected)


async def test_move_leader_to_the_current_leader_succeeds(etcd: EtcdApi) -> None:
    await etcd.call("MoveLeader", targetID=(await etcd.call("Status")).leader)


def snapshot_responses(etcd: EtcdApi) -> AsyncGenerator[Any]:
    async def request() -> AsyncIterator[Any]:
        yield None

    (method,) = (method for method in members.METHODS if method.name.endswith("/Snapshot"))
    return method.run(Caller(etcd.backend, ""), request())


async def save_snapshot(etcd: EtcdApi) -> bytes:
    await etcd.call("Put", key=b"a")
    return b"".join([response.blob async for response in snapshot_responses(etcd)])


@pytest.mark.usefixtures("real_io")
async def test_snapshot_is_recorded_only_after_its_last_chunk(etcd: EtcdApi) -> None:
    def is_recorded() -> bool:
        last = etcd.cluster.state.machine.last_backup()
        return last is not None and last.exists

    responses = snapshot_responses(etcd)
    await anext(responses)
    await responses.aclose()
    await etcd.call("Put", key=b"a")  # a record would have been applied before this
    assert not is_recorded()
    await save_snapshot(etcd)
    await eventually(is_recorded)


@pytest.mark.usefixtures("real_io")
async def test_snapshot_ends_with_its_sha256_and_is_an_archive(etcd: EtcdApi) -> None:
    snapshot = await save_snapshot(etcd)
    assert (len(snapshot) % 512, snapshot[-32:]) == (32, hashlib.sha256(snapshot[:-32]).digest())
    meta = archive_file.read(archive_file.archive_of(io.BytesIO(snapshot)), io.BytesIO()).meta
    assert meta.rows["kv"] == 1
    assert archive_file.meta_of(io.BytesIO(snapshot)) == meta
    for position in (-1, -33, -200):
        damaged = bytearray(snapshot)
        damaged[position] ^= 1
        with pytest.raises(InvalidError):
            archive_file.read(io.BytesIO(damaged), io.BytesIO())
