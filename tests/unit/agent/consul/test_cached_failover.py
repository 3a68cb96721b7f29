"""`?cached` for a prepared query that fails over to another datacenter."""

import asyncio

from coordd.messages.acl import AclStart
from coordd.messages.command import AclPutPolicy, AclPutToken, Register, ServiceDefinition
from tests.unit.agent.consul.served import Served
from tests.unit.agent.support.cluster import secret_hash
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway


async def test_remote_instances_disappear_when_the_token_loses_its_permission(
    consul: Served, start_cluster: StartCluster
) -> None:
    cluster = consul.cluster
    remote = Gateway(cluster).remotes["dc2"] = await start_cluster()
    remote.state.done(Register("far", "10.2.0.1", services=(ServiceDefinition("web", "web"),)))
    cluster.state.done(AclStart("root", secret_hash("root")))
    consul.agent.acl_enabled = True
    query = {"Name": "q", "Service": {"Service": "web", "Failover": {"NearestN": 1}}}
    assert (await consul.ask("POST", "/v1/query", query, {"X-Consul-Token": "root"})).status == 200
    await cluster.apply(AclPutPolicy("p", '{"service": {"web": "read"}, "node": {"far": "read"}}'))
    await cluster.apply(AclPutToken("id", secret_hash("reader"), ("p",)))

    async def execute() -> tuple[str, list[str]]:
        await asyncio.sleep(1)
        response = await consul.get("/v1/query/q/execute?cached&token=reader")
        return response.headers["x-cache"], [entry["Node"]["Node"] for entry in response.json["Nodes"]]

    assert await execute() == ("MISS", ["far"])
    await cluster.apply(AclPutPolicy("other", "{}"))
    assert await execute() == ("HIT", ["far"])
    await cluster.apply(AclPutPolicy("p", '{"node": {"far": "read"}}'))
    assert (await execute())[1] == []
