"""What filters, events and query templates cost an agent and its server, in steps and bytes."""

import asyncio
import uuid
from typing import Any
from urllib.parse import quote

import pytest
import regex

from coordd.errors import InvalidError
from coordd.messages.event import FireEvent
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.server.rpc import validation
from coordd.services import query_templates
from tests.support.costs import measured, memory_cap
from tests.unit.agent.consul.served import AclApi, ConsulApi

MIB = 1 << 20
BOUNDARIES = r"(\b){1000}(\B){1000}"
SUM = "${" + "+".join("1" * 500) + "}"


def nodes_matching(*patterns: str) -> str:
    return "/v1/catalog/nodes?filter=" + quote(" or ".join(f"Node matches `{pattern}`" for pattern in patterns))


def template(tags: int, tag: str = SUM, name: str = "q") -> dict[str, Any]:
    return {"Name": name, "Template": {"Type": "name_prefix_match"}, "Service": {"Service": "a", "Tags": [tag] * tags}}


@pytest.mark.parametrize(
    "patterns",
    [
        [f"{BOUNDARIES}{number}" for number in range(50)],
        [f"a{{999}}b{{999}}c{{999}}d{{999}}{number}" for number in range(150)],
        ["(?:" * 31 + "ab" + ")+" * 31],
    ],
    ids=["boundaries", "repeats", "nested"],
)
async def test_anonymous_filter_is_refused_within_its_budget(acl_api: AclApi, patterns: list[str]) -> None:
    await acl_api.get(nodes_matching("a"))
    with memory_cap(), measured() as cost:
        response = await acl_api.get(nodes_matching(*patterns))
    assert (response.status, "the compiled size of a" in response.text) == (400, True)
    assert cost.peak < 12 * MIB
    assert cost.retained < 6 * MIB
    assert cost.steps < 200_000


@pytest.mark.slow
async def test_blocking_queries_do_not_keep_their_compiled_filters(acl_api: AclApi) -> None:
    index = (await acl_api.get(nodes_matching("a"))).index
    with memory_cap(), measured() as cost:
        targets = [nodes_matching(f"e{{999}}f{{999}}g{{999}}h{{999}}{number}") for number in range(30)]
        waiting = [asyncio.create_task(acl_api.get(f"{target}&index={index}&wait=5s")) for target in targets]
        assert {response.status for response in await asyncio.gather(*waiting)} == {200}
    assert cost.peak < 12 * MIB


async def test_unknown_token_is_denied_before_its_filter_is_compiled(
    acl_api: AclApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(regex, "compile", None)
    for target in (nodes_matching("unknown-token"), nodes_matching("unknown-token").replace("nodes", "services")):
        assert (await acl_api.get(target, **{"X-Consul-Token": str(uuid.uuid4())})).status == 403


@pytest.mark.parametrize("pattern", [BOUNDARIES + "event", "["])
async def test_anonymous_event_is_denied_before_it_is_compiled(acl_api: AclApi, pattern: str) -> None:
    await acl_api.put("/v1/event/fire/x?node=a")
    with measured() as cost:
        response = await acl_api.put(f"/v1/event/fire/x?node={quote(pattern)}")
    assert response.status == 403
    assert cost.peak < MIB // 4


async def test_anonymous_template_is_denied_before_it_is_rendered(acl_api: AclApi) -> None:
    with measured(memory=False) as cost:
        response = await acl_api.ask("POST", "/v1/query", template(480))
    assert response.status == 403
    assert cost.steps < 50_000


async def test_server_counts_tags_before_it_renders_them(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query_templates, "compile_pattern", None)
    query = PreparedQuery("a", "q", tags=(SUM,) * 1400, template=True, regexp="a")
    with measured(memory=False) as cost, pytest.raises(InvalidError, match="at most 128 values"):
        await consul.cluster.apply(PutPreparedQuery(str(uuid.uuid4()), query))
    assert cost.steps < 50_000


@pytest.mark.parametrize(
    ("tags", "error"),
    [
        (480, "a list of a prepared query has at most 128 values"),
        (120, "failed compiling template: a query template exceeds 1,024 terms"),
    ],
)
async def test_large_template_is_refused_within_its_budget(consul: ConsulApi, tags: int, error: str) -> None:
    with measured(memory=False) as cost:
        response = await consul.ask("POST", "/v1/query", template(tags))
    assert (response.status, response.text) == (500, f"raft apply failed: {error}")
    assert cost.steps < 100_000


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_stored_template_beyond_the_budget_fails_alone_and_can_be_changed(
    consul: ConsulApi, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An earlier version may have stored such a template."""
    query_id = str(uuid.uuid4())
    with monkeypatch.context() as patch:
        patch.setattr(validation, "require_readable", lambda command: None)
        await consul.cluster.apply(PutPreparedQuery(query_id, PreparedQuery("a", "", tags=(SUM,) * 120, template=True)))
    for action in ("execute", "explain"):
        with measured(memory=False) as cost:
            response = await consul.get(f"/v1/query/x/{action}")
        assert (response.status, response.text) == (500, "a query template exceeds 1,024 terms")
        assert cost.steps < 100_000
    assert (await consul.ask("POST", "/v1/query", template(1, name="other"))).status == 200
    assert (await consul.get("/v1/query/other-x/execute")).status == 200
    assert [len(query["Service"]["Tags"]) for query in (await consul.get("/v1/query")).json] == [120, 1]
    assert (await consul.ask(method, f"/v1/query/{query_id}", template(1, name=""))).status == 200
    assert (await consul.get("/v1/query/x/execute")).status == (200 if method == "PUT" else 404)


async def test_costly_events_hide_no_others_and_are_evaluated_once(
    consul: ConsulApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validation, "require_readable", lambda command: None)  # older leaders accepted these
    costly = [rf"\w{{1000}}\w{{1000}}{number}" for number in range(8)]  # more than the cache of patterns holds
    for pattern in (*costly, "(?:" * 31 + "ab" + ")+" * 31, "(?:(?:.?|.?){9}){9}[xy]"):
        await consul.cluster.apply(FireEvent(str(uuid.uuid4()), "odd", node_filter=pattern))
    await consul.put("/v1/event/fire/plain?node=^here$")
    for _ in range(2):
        with memory_cap():
            assert [event["Name"] for event in (await consul.get("/v1/event/list")).json] == ["plain"]
        monkeypatch.setattr(regex, "compile", None)
