"""The agent reads a list of the catalog by its changes, and responds like an agent that has kept nothing."""

import asyncio
from typing import Any

import pytest

from coordd.messages.command import CheckDefinition, CheckStatus, Deregister, Register, ServiceDefinition
from coordd.state import pages
from coordd_agent.consul import application, rendering
from coordd_agent.consul.services import documents
from coordd_agent.views import list_cache
from tests.support.seeds import seeded_rng
from tests.unit.agent.consul.served import AclApi, ConsulApi
from tests.unit.agent.consul.services.traffic import Traffic, token_with

NODES = 12
WEB = "/v1/health/service/web?"
TARGETS = [
    WEB,
    f"{WEB}pretty",
    f"{WEB}passing&stale",
    f"{WEB}tag=t1&consistent",
    f"{WEB}filter=Service.Port==81",
    "/v1/catalog/service/web?",
    "/v1/catalog/nodes?",
    "/v1/catalog/services?filter=ServicePort==81",
    "/v1/health/state/any?",
    "/v1/health/state/critical?",
    "/v1/coordd/http_sd?",
]
EVERYTHING = 'service_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }\n'
RESTRICTED = EVERYTHING + 'node "n3" { policy = "deny" }'


def registration(node: int, port: int = 80, status: CheckStatus = "passing", service_id: str = "web") -> Register:
    service = ServiceDefinition(service_id, "web", (f"t{port % 2}",), port=port)
    return Register(
        f"n{node}", "10.0.0.1", services=(service,), checks=(CheckDefinition(service_id, "c", status, service_id),)
    )


@pytest.fixture
async def api(acl_api: AclApi, monkeypatch: pytest.MonkeyPatch) -> AclApi:
    """Return an API with one instance on each node, which renders every list like a long one."""
    for module in (application, rendering):
        monkeypatch.setattr(module, "SLICE_BYTES", 0)
    for node in range(NODES):
        acl_api.cluster.state.done(registration(node))
    return acl_api


@pytest.mark.parametrize("page_rows", [3, 1000])
async def test_responses_equal_those_of_a_new_agent(
    api: AclApi, monkeypatch: pytest.MonkeyPatch, page_rows: int
) -> None:
    monkeypatch.setattr(pages, "MAX_ROWS", page_rows)
    rng, restricted = seeded_rng(), await token_with(api, RESTRICTED)
    targets = [f"{target}&token={token}" for target in TARGETS for token in (api.root, restricted)]
    for _ in range(4):
        for node in rng.sample(range(NODES + 5), rng.choice([1, 4])):
            changed = registration(
                node, rng.choice([80, 81]), rng.choice(["passing", "critical"]), rng.choice(["web", "a"])
            )
            await api.cluster.apply(rng.choice([changed, changed, Deregister(f"n{node}")]))
        new = AclApi(api.cluster)
        responses = await asyncio.gather(*map(api.get, targets))
        monkeypatch.setattr(rendering, "SLICE_BYTES", 1 << 30)  # so that the new agent encodes each list as a whole
        assert [response.body for response in responses] == [(await new.get(target)).body for target in targets]
        monkeypatch.setattr(rendering, "SLICE_BYTES", 0)


@pytest.mark.parametrize("rules", [EVERYTHING, RESTRICTED], ids=["unfiltered", "filtered"])
@pytest.mark.parametrize("mode", ["", "stale", "index=1"])
async def test_read_after_a_change_fetches_and_converts_one_instance(
    api: AclApi, monkeypatch: pytest.MonkeyPatch, rules: str, mode: str
) -> None:
    target = f"{WEB}{mode}&token={await token_with(api, rules)}"
    await api.get(target)
    await api.cluster.apply(registration(7, 81))
    traffic, converted, convert = Traffic(api), list[str](), documents.health_entry

    def count(entry: Any, datacenter: str) -> Any:
        converted.append(entry.node.node)
        return convert(entry, datacenter)

    monkeypatch.setattr(documents, "health_entry", count)
    assert [entry["Service"]["Port"] for entry in (await api.get(target)).json].count(81) == 1
    assert (traffic.rows, converted) == (1, ["n7"])


async def test_unfiltered_tokens_share_a_list_that_others_do_not_get(api: AclApi) -> None:
    token = await token_with(api, EVERYTHING)
    await api.get(f"{WEB}token={api.root}")
    traffic = Traffic(api)
    assert (len((await api.get(f"{WEB}token={token}")).json), traffic.rows) == (NODES, 0)
    assert (await api.get(WEB)).json == []
    policy = (await api.as_root("GET", "/v1/acl/policy/name/p")).json["ID"]
    for rules, count in ((RESTRICTED, NODES - 1), (EVERYTHING, NODES), ("", 0)):
        await api.create(f"/v1/acl/policy/{policy}", Name="p", Rules=rules)
        assert len((await api.get(f"{WEB}token={token}")).json) == count
    traffic.rows = 0
    assert (len((await api.get(f"{WEB}token={api.root}")).json), traffic.rows) == (NODES, 0)


async def test_blocking_queries_share_the_read_of_a_change(api: AclApi) -> None:
    target = f"{WEB}token={api.root}"
    index = (await api.get(target)).index
    waiting = asyncio.gather(*(api.get(f"{target}&index={index}") for _ in range(50)))
    await asyncio.sleep(5)
    traffic = Traffic(api)
    await api.cluster.apply(registration(7, 81))
    assert len({response.body for response in await waiting}) == 1
    assert (len(traffic.queries), traffic.rows) == (1, 1)


async def test_empty_result_of_a_search_is_read_by_its_changes(api: AclApi) -> None:
    target = f"/v1/coordd/http_sd?tag=t1&token={api.root}"
    assert (await api.get(target)).json == []
    await api.cluster.apply(registration(7, 81))
    traffic = Traffic(api)
    assert len((await api.get(target)).json) == 1
    assert traffic.changed_nodes == ["n7"]


async def test_idle_agent_keeps_no_list(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(list_cache, "IDLE_S", 5.0)
    for node in range(NODES):
        consul.cluster.state.done(registration(node))
    await consul.get(WEB)
    assert consul.requests.lists.size > 0
    await asyncio.sleep(6)
    assert consul.requests.lists.size == 0
