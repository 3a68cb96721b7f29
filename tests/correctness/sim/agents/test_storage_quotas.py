"""Storage quotas on three servers, through an agent."""

import pytest

from coordd.errors import InvalidError
from coordd.messages.key_quotas import KeyQuota, KeyQuotas, ListQuotas, SetQuota
from coordd.state.keys import quotas
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.server import SocketServer
from tests.support.state.harness import result_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def quota_on(server: SocketServer) -> KeyQuota:
    return result_of(server.machine, KeyQuotas, ListQuotas()).quotas[0]


async def test_new_leader_finishes_the_count(
    cluster_of_three: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quotas, "_COUNTED_AT_ONCE", 1)
    cluster, pairs = cluster_of_three, {f"a/{number:03}": bytes(8000) for number in range(150)}
    client = (await cluster.start_agent()).client()
    for key, value in pairs.items():
        await client.kv_put(key, value)
    await cluster.client().write(SetQuota("a/", 1 << 20))
    leader, followers = cluster.leader, cluster.followers
    leader.crash()
    for key in ("a/000", "a/149", "a/new"):  # counted, not yet counted, and newer than the quota
        await client.kv_put(key, pairs.setdefault(key, b"") + b"1")
        pairs[key] += b"1"
    assert quota_on(cluster.leader).is_counting
    expected = KeyQuota("a/", 1 << 20, sum(quotas.size(*pair) for pair in pairs.items()), is_counting=False)
    await eventually(lambda: all(quota_on(server) == expected for server in followers), timeout_s=120)
    with pytest.raises(InvalidError) as refused:
        await client.kv_put("a/more", b"")
    assert refused.value.reason == "QUOTA_EXCEEDED"
