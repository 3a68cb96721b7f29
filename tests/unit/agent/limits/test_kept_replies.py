"""The replies that an agent keeps for repeated reads are bounded in bytes."""

import pytest

from coordd.messages.command import KvPut
from coordd_agent.consul.services import plans
from tests.unit.agent.consul.served import Served
from tests.unit.agent.support.cluster import UnitCluster


@pytest.mark.parametrize("options", ["", "&index=1"], ids=["plain", "blocking"])
async def test_variants_of_a_request_do_not_each_keep_a_large_reply(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, options: str
) -> None:
    monkeypatch.setattr(plans, "KEPT_S", 3600.0)
    monkeypatch.setattr(plans, "MAX_BYTES", 300_000)
    consul = Served(cluster)
    consul.cluster.state.done(KvPut("k", bytes(100_000)))
    for number in range(10):
        assert (await consul.get(f"/v1/kv/k?raw&unused={number}{options}")).body == bytes(100_000)
    kept = consul.application._plans
    assert len(kept._plans) + len(kept._written) == 3
