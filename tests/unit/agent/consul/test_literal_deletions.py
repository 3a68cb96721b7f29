"""With `http.literal_deletions`, an empty variable in a path does not widen a recursive deletion."""

import pytest

from coordd.messages.command import KvPut
from coordd.messages.query import Keys, KvList
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import UnitCluster


@pytest.mark.parametrize("prefix", ["envs//", "envs/./", "envs/a/../", "/envs/", "/"])
async def test_recursive_deletion_is_not_redirected(cluster: UnitCluster, prefix: str) -> None:
    consul = ConsulApi(cluster, literal_deletions=True)
    for key in "envs/a", f"{prefix}b":
        cluster.state.done(KvPut(key, b""))
        assert (await consul.ask("DELETE", f"/v1/kv/{prefix}?recurse")).status == 200
        assert cluster.state.get(Keys, KvList("", keys_only=True)).keys == ("envs/a",)
    for method, rest in ("GET", "?recurse"), ("DELETE", "a"), ("PUT", "a"):
        assert (await consul.ask(method, f"/v1/kv/{prefix}{rest}")).status in (301, 307)
