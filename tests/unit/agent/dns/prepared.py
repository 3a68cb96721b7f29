"""Executes the prepared query `main` through an agent."""

from tests.correctness.sim.agents.host import SimulatedHost

READ_ALL = {"node": {"h1": "write"}, "node_prefix": {"": "read"}, "service_prefix": {"": "read"}}


async def over_dns(host: SimulatedHost) -> list[str]:
    reply = await host.dns("main.query.coord")
    assert reply.header.rcode in (0, 3)
    return sorted(str(rr.rdata) for rr in reply.rr)


async def over_http(host: SimulatedHost) -> list[str]:
    response = await host.http("GET", "/v1/query/main/execute?cached", token="agent")
    assert response.status in (200, 404)
    return sorted(entry["Service"]["Address"] for entry in response.json["Nodes"]) if response.status == 200 else []
