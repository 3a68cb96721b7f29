"""/metrics/services reports the health of services and nodes."""

import pytest
from msgspec.structs import replace

from coordd.errors import NoLeaderError
from coordd.messages.client import Read, ReadResult, ReplyBody, Request
from coordd.messages.command import CheckDefinition, Register, ServiceDefinition
from coordd.messages.results import HealthCounts, StatusCounts
from coordd.state.services import health_counts as counting
from coordd_agent.metrics.labelled import service_health
from tests.unit.agent.consul.prometheus import samples
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import UnitCluster

STATUSES = ("passing", "warning", "critical", "maintenance")


@pytest.fixture
async def api(cluster: UnitCluster) -> ConsulApi:
    api = ConsulApi(cluster)
    for node, names, checks in (
        ("n1", ("web", "api"), ()),
        ("n2", ("web",), (CheckDefinition("c", "", "warning", "web"),)),
        ("n3", ("web", "db"), (CheckDefinition("c", "", "critical"),)),
        ("n4", ("web",), (CheckDefinition("_node_maintenance", "", "critical"),)),
    ):
        services = tuple(ServiceDefinition(name, name) for name in names)
        await cluster.apply(Register(node, "10.0.0.2", services=services, checks=checks))
    return api


async def scrape(api: ConsulApi, token: str = "") -> dict[str, list[float]]:
    """Return the values by service, or by metric if there is no service, in the order of `STATUSES`."""
    response = await api.ask("GET", "/metrics/services", headers={"X-Consul-Token": token})
    assert response.status == 200, response.text
    values: dict[str, list[float]] = {}
    for (metric, labels), value in samples(response.text).items():
        of_name = values.setdefault(dict(labels).get("service", metric.removeprefix("coordd_")), [])
        assert dict(labels).get("status", "passing") == STATUSES[len(of_name)]
        of_name.append(value)
    return values


async def test_instances_and_nodes_are_counted_by_status(api: ConsulApi) -> None:
    values = await scrape(api)
    assert values.pop("service_health_age_seconds")[0] < 1
    assert values == {
        "api": [1, 0, 0, 0],
        "db": [0, 0, 1, 0],
        "web": [1, 1, 1, 1],
        "nodes": [3, 0, 1, 1],
        "services_omitted": [0],
    }


async def test_counts_cover_only_what_the_token_may_read(api: ConsulApi) -> None:
    await api.cluster.enable_acls()
    nodes, services = {"node": {"n1": "read", "n3": "read"}}, {"service": {"web": "read"}}
    await api.cluster.put_token("both", nodes | services)
    values = await scrape(api, "both")
    assert values["web"] == values["nodes"] == [1, 0, 1, 0]
    assert (values.keys() & {"api", "db"}, values["services_omitted"]) == (set(), [0])
    for token, rules in (("nodes", nodes), ("services", services)):
        await api.cluster.put_token(token, rules)
        denied = await api.ask("GET", "/metrics/services", headers={"X-Consul-Token": token})
        assert (denied.status, denied.text.partition(":")[0]) == (403, "Permission denied")


async def test_limit_keeps_the_service_that_is_down(api: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(counting, "MAX_SERVICES", 1)
    values = await scrape(api)
    assert (values.keys() & {"api", "db", "web"}, values["services_omitted"]) == ({"db"}, [2])


@pytest.mark.parametrize(("has_leader", "age_s"), [(True, 0), (False, 60)])
async def test_lagging_server_is_used_only_without_a_leader(consul: ConsulApi, has_leader: bool, age_s: int) -> None:
    def lag(request: Request, reply: ReplyBody) -> ReplyBody | NoLeaderError:
        if not (isinstance(request.body, Read) and isinstance(reply, ReadResult)):
            return reply
        if request.body.consistency == "stale":
            return replace(reply, age_ms=60_000)
        return reply if has_leader else NoLeaderError("no quorum")

    consul.cluster.proxy.on_reply = lag
    assert (await scrape(consul))["service_health_age_seconds"] == [age_s]


def test_service_names_are_escaped() -> None:
    name = 'a"} 1\n\\é'
    text = service_health(HealthCounts(StatusCounts(), ((name, StatusCounts(2)),)), 0).decode()
    assert samples(text)["coordd_service_instances", (("service", name), ("status", "passing"))] == 2
