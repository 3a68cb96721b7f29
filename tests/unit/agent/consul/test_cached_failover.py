"""`?cached` for a prepared query that fails over to another datacenter."""

import asyncio
from hashlib import sha256

from coordd.messages.acl import AclStart
from coordd.messages.command import AclPutPolicy, AclPutToken, Register, ServiceDefinition
from tests.unit.agent.consul.served import Served
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway


async def test_remote_instances_disappear_when_the_token_loses_its_permission(
    served: Served, start_cluster: StartCluster
) -> None:
    cluster = served.cluster
    remote = Gateway(cluster).remotes["dc2"] = await start_cluster()
    remote.world.done(Register("far", "10.2.0.1", services=(ServiceDefinition("web", "web"),)))
    cluster.world.done(AclStart("root", sha256(b"root").digest()))
    served.agent.acl_enabled = True
    query = {"Name": "q", "Service": {"Service": "web", "Failover": {"NearestN": 1}}}
    assert (await served.ask("POST", "/v1/query", query, {"X-Consul-Token": "root"})).status == 200
    await cluster.apply(AclPutPolicy("p", '{"service": {"web": "read"}, "node": {"far": "read"}}'))
    await cluster.apply(AclPutToken("id", sha256(b"reader").digest(), ("p",)))

    async def execute() -> tuple[str, list[str]]:
        await asyncio.sleep(1)
        response = await served.get("/v1/query/q/execute?cached&token=reader")
        return response.headers["x-cache"], [entry["Node"]["Node"] for entry in response.json["Nodes"]]

    assert await execute() == ("MISS", ["far"])
    await cluster.apply(AclPutPolicy("other", "{}"))
    assert await execute() == ("HIT", ["far"])
    await cluster.apply(AclPutPolicy("p", '{"node": {"far": "read"}}'))
    assert (await execute())[1] == []
