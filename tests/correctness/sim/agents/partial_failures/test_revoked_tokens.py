"""An outage undoes no revocation of which the agent was notified. Times are virtual."""

import asyncio
import contextlib
import time

import pytest

from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetToken, Grants
from coordd.messages.command import AclDeleteToken
from tests.correctness.sim.agents.cluster import SimulatedCluster, accessor_of
from tests.correctness.sim.agents.faults import ServerFaults
from tests.correctness.sim.agents.switch import CLIENT_PORT

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_named", [True, False], ids=["connected", "reconnected"])
async def test_token_revoked_before_an_outage_stays_refused(cluster_of_three: SimulatedCluster, is_named: bool) -> None:
    cluster, secrets = cluster_of_three, ("deleted", "narrowed", "kept")
    await cluster.enable_acls()
    for secret in secrets:
        await cluster.put_token(secret, {"service": {"pay": "write"}})
    host = await cluster.start_agent()

    async def register() -> list[int]:
        path = "/v1/agent/service/register"
        return [
            (await host.http("PUT", path, {"Name": "pay"}, token=secret)).status for secret in ("expired", *secrets)
        ]

    await asyncio.sleep(5)
    expires = int((time.time() + 5) * 1e9)
    await cluster.client().write(AclSetToken("expired", hash_of("expired"), grants=Grants(("kept",)), expires=expires))
    assert await register() == [200, 200, 200, 200]
    servers = [cluster.leader, *cluster.followers]
    with contextlib.ExitStack() as partition:
        if not is_named:
            for server in servers:
                partition.callback(cluster.switch.block(server.name, CLIENT_PORT, [host.name]))
        await asyncio.sleep(30)
        await cluster.client().write(AclDeleteToken(accessor_of("deleted")))
        await cluster.put_token("narrowed", {})
    await asyncio.sleep(1 if is_named else 30)
    with contextlib.ExitStack() as outage:
        for server in servers:
            outage.callback(ServerFaults(cluster, cluster.rng).all["freeze"](server))
        await asyncio.sleep(10)
        assert await register() == [403, 403, 403, 200]
