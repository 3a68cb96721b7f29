"""Storage quotas in Consul's API and in the metrics."""

from base64 import b64encode

import pytest

from coordd.messages.command import KvPut
from coordd.messages.key_quotas import SetQuota
from tests.unit.agent.consul.prometheus import samples
from tests.unit.agent.consul.served import ConsulApi


@pytest.fixture
async def full(consul: ConsulApi) -> ConsulApi:
    for command in (KvPut("a/1", bytes(1 << 19)), KvPut("a/2", bytes(1 << 19)), SetQuota("a/", 1 << 20)):
        await consul.cluster.apply(command)
    return consul


async def test_put_and_transaction_get_status_400(full: ConsulApi) -> None:
    operations = [{"KV": {"Verb": "set", "Key": key, "Value": b64encode(b"1").decode()}} for key in ("b", "a/new")]
    for path, body in (("/v1/kv/a/new", b"1"), ("/v1/kv/a/new?cas=0", b"1"), ("/v1/txn", operations)):
        response = await full.ask("PUT", path, body)
        assert (response.status, response.text.startswith("quota exceeded: 'a/' uses")) == (400, True)
    assert (await full.get("/v1/kv/?keys")).json == ["a/1", "a/2"]


async def test_lock_is_acquired_and_released(full: ConsulApi) -> None:
    session = await full.session()
    for verb in ("acquire", "release"):
        assert (await full.ask("PUT", f"/v1/kv/a/job/.lock?{verb}={session}", verb.encode())).json is True


async def test_metrics_have_usage_and_limit(full: ConsulApi) -> None:
    await full.cluster.apply(SetQuota('b"\\\n', 2 << 20))
    values = samples((await full.get("/metrics/servers")).text)
    assert {key: value for key, value in values.items() if key[0].startswith("coordd_quota_")} == {
        ("coordd_quota_used_bytes", (("prefix", "a/"),)): (1 << 20) + 2 * 137,
        ("coordd_quota_max_bytes", (("prefix", "a/"),)): 1 << 20,
        ("coordd_quota_used_bytes", (("prefix", 'b"\\\n'),)): 0,
        ("coordd_quota_max_bytes", (("prefix", 'b"\\\n'),)): 2 << 20,
    }
