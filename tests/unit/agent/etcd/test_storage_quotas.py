"""Storage quotas in etcd's API."""

from typing import Any

import pytest

from coordd.messages.key_quotas import SetQuota
from coordd_agent.etcd.errors import EXHAUSTED, EtcdError
from tests.unit.agent.etcd.served import EtcdApi


@pytest.fixture
async def full(etcd: EtcdApi) -> EtcdApi:
    await etcd.call("Put", key=b"a/1", value=bytes(1 << 20))
    await etcd.cluster.apply(SetQuota("a/", 1 << 20))
    return etcd


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("Put", {"key": b"a/new"}),
        ("Put", {"key": b"a/\xff"}),
        ("Txn", {"success": [{"request_put": {"key": key}} for key in (b"b", b"a/new")]}),
    ],
)
async def test_refusal_raises_no_alarm_and_no_revision(full: EtcdApi, method: str, fields: dict[str, Any]) -> None:
    before = await full.call("Range", key=b"a", range_end=b"c", keys_only=True)
    with pytest.raises(EtcdError, match=r"^coordd: quota exceeded: 'a/' uses") as refused:
        await full.call(method, **fields)
    assert refused.value.code == EXHAUSTED
    assert await full.call("Range", key=b"a", range_end=b"c", keys_only=True) == before
    assert not (await full.call("Alarm")).alarms


async def test_only_small_keys_of_a_lease_are_exempt(full: EtcdApi) -> None:
    lease = (await full.call("LeaseGrant", TTL=60)).ID
    with pytest.raises(EtcdError, match="quota exceeded"):
        await full.call("Put", key=b"a/large", value=bytes(4096), lease=lease)
    assert (await full.call("Lock", name=b"a/job", lease=lease)).key.startswith(b"a/job/")
    await full.call("LeaseRevoke", ID=lease)
    assert (await full.call("Range", key=b"a/", range_end=b"a0")).count == 1
