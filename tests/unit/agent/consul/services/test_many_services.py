"""What `http_sd` and reads with `filter=` request from the servers, and that their shortcuts change no result."""

from collections.abc import Iterable
from urllib.parse import quote

import pytest

from coordd.errors import InvalidError, NoPathError
from coordd.messages.client import Read, ReplyBody
from coordd.messages.command import CheckDefinition, Deregister, Register, ServiceDefinition
from coordd.messages.query import (
    ListInstances,
    ListServices,
    ServiceHealth,
)
from coordd.messages.reasons import UNREADABLE_REQUEST
from tests.unit.agent.consul.served import AclApi, ConsulApi
from tests.unit.agent.consul.services.traffic import Traffic, token_with
from tests.unit.agent.support.cases import for_each
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway
from tests.unit.agent.support.proxy import query_of

HTTP_SD = "/v1/coordd/http_sd"
WITH_PORT = "/v1/catalog/services?filter=ServicePort==80"
NODES, SERVICES_PER_NODE = 4, 25
NODE_ID = "aaaaaaaa-0000-0000-0000-00000000000"
RULES = 'service_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }\nservice "s0-1" { policy = "deny" }'


async def register(
    consul: ConsulApi, node: int, services: Iterable[ServiceDefinition], checks: Iterable[CheckDefinition] = ()
) -> None:
    identity = f"n{node}", f"10.1.0.{node}", f"{NODE_ID}{node}", {"rack": f"r{node}"}
    await consul.cluster.apply(Register(*identity, services=tuple(services), checks=tuple(checks)))


async def register_fleet(consul: ConsulApi) -> None:
    """Register services such as `s2-7` on node `n2`. Each has its name as a tag, and only `s0-0` is critical."""
    for node in range(NODES):
        names = [f"s{node}-{number}" for number in range(SERVICES_PER_NODE)]
        await register(
            consul,
            node,
            (ServiceDefinition(name, name, (f"Tag-{name}",), port=80) for name in names),
            (CheckDefinition(f"c-{name}", name, "critical" if name == "s0-0" else "passing", name) for name in names),
        )


def refuse_all_instances(consul: ConsulApi) -> None:
    """Make the server refuse `ListInstances`, as a server of 0.10 does."""
    refusal = InvalidError("unknown query", reason=UNREADABLE_REQUEST)
    consul.cluster.proxy.on_request = lambda request: refusal if isinstance(query_of(request), ListInstances) else None


@pytest.mark.parametrize("target", [HTTP_SD, WITH_PORT])
@pytest.mark.parametrize("is_old_server", [False, True])
async def test_many_services_take_few_reads(consul: ConsulApi, target: str, is_old_server: bool) -> None:
    if is_old_server:
        refuse_all_instances(consul)
    await register_fleet(consul)
    traffic = Traffic(consul)
    assert len((await consul.get(target)).json) == NODES * SERVICES_PER_NODE
    assert len(traffic.queries) < 20


async def test_large_service_is_paginated_and_batches_are_bounded(
    consul: ConsulApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd_agent.consul.services.selection._BATCH_INSTANCES", 30)
    refuse_all_instances(consul)
    await register_fleet(consul)
    await register(consul, 0, (ServiceDefinition(f"web{number}", "web", port=80) for number in range(31)))
    traffic = Traffic(consul)
    assert len((await consul.get(HTTP_SD)).json) == NODES * SERVICES_PER_NODE + 31
    assert [len(names) for query in traffic.queries if (names := getattr(query, "health_of", ()))] == [30, 30, 30, 10]
    assert "web" in [query.service for query in traffic.queries if isinstance(query, ServiceHealth)]


@pytest.mark.parametrize("target", [HTTP_SD, WITH_PORT])
async def test_batch_above_the_frame_limit_is_read_service_by_service(consul: ConsulApi, target: str) -> None:
    """Each instance repeats the 400 kB of its node's checks."""
    refuse_all_instances(consul)
    await register_fleet(consul)
    await register(consul, 1, (), (CheckDefinition(f"c{at}", "c", "passing", output="x" * 4000) for at in range(100)))
    assert len((await consul.get(target)).json) == NODES * SERVICES_PER_NODE


@pytest.mark.parametrize(("target", "count"), [(HTTP_SD, 125), (WITH_PORT, 101)])
async def test_service_above_the_frame_limit_hides_no_other(consul: ConsulApi, target: str, count: int) -> None:
    await register_fleet(consul)
    instances = (ServiceDefinition(f"web{number}", "web", port=80) for number in range(25))
    await register(
        consul, 9, instances, (CheckDefinition(f"c{at}", "c", "passing", output="x" * 4000) for at in range(100))
    )
    assert len((await consul.get(target)).json) == count


@for_each(
    ("path", "expression"),
    [
        ("catalog/nodes", "Meta.rack == r1"),
        ("catalog/service/web", "NodeMeta.rack == r1"),
        ("catalog/service/web", "t1 in ServiceTags"),
        ("health/service/web", "Node.Meta.rack == r1"),
        ("health/service/web", "t1 in Service.Tags"),
    ],
)
async def test_tags_and_metadata_of_a_filter_become_hints(consul: ConsulApi, path: str, expression: str) -> None:
    for node in range(NODES):
        await register(consul, node, (ServiceDefinition("web", "web", (f"t{node}",)),))
    traffic = Traffic(consul)
    assert len((await consul.get(filtered(path, expression, ""))).json) == traffic.rows == 1


@for_each(("query", "count"), [("tag=nosuch", 0), ("tag=tag-S1-1", 1), ("node-meta=rack:r2", SERVICES_PER_NODE)])
async def test_http_sd_reads_only_services_that_can_match(consul: ConsulApi, query: str, count: int) -> None:
    await register_fleet(consul)
    traffic = Traffic(consul)
    assert len((await consul.get(f"{HTTP_SD}?{query}")).json) == count
    assert traffic.rows <= count + 1  # the failing check


@pytest.mark.parametrize("is_restricted", [False, True])
@pytest.mark.parametrize("target", [f"{HTTP_SD}?", f"{WITH_PORT}&"])
async def test_repeated_request_reads_no_instances(acl_api: AclApi, target: str, is_restricted: bool) -> None:
    await register_fleet(acl_api)
    target += f"token={await token_with(acl_api, RULES) if is_restricted else acl_api.root}"
    first = await acl_api.get(target)
    assert len(first.json) == NODES * SERVICES_PER_NODE - is_restricted
    await acl_api.as_root("PUT", "/v1/kv/unrelated")
    traffic = Traffic(acl_api)
    assert await acl_api.get(target) == first
    assert traffic.rows < 5


async def test_services_with_a_filter_have_the_index_of_a_wait_without_reading_the_names(consul: ConsulApi) -> None:
    await register_fleet(consul)
    await register(consul, 0, (), (CheckDefinition("of-node", "c", "warning"),))
    traffic = Traffic(consul)
    index = (await consul.get(WITH_PORT)).index
    assert not any(isinstance(query, ListServices) for query in traffic.queries)
    assert (await consul.get(f"{WITH_PORT}&index=1")).index == index


@pytest.mark.parametrize("mode", ["", "&index=1"])
async def test_registered_service_replaces_the_servers_even_if_it_does_not_match(consul: ConsulApi, mode: str) -> None:
    target = f"/v1/catalog/services?filter=ServicePort!=80{mode}"
    assert list((await consul.get(target)).json) == ["consul"]
    await register(consul, 0, (ServiceDefinition("consul", "consul", port=80),))
    assert (await consul.get(target)).json == {}


@pytest.mark.parametrize("is_restricted", [False, True])
async def test_repeated_request_shows_each_change(acl_api: AclApi, is_restricted: bool) -> None:
    await register_fleet(acl_api)
    token = await token_with(acl_api, RULES) if is_restricted else acl_api.root
    in_rack = "/v1/catalog/services?filter=" + quote("ServicePort == 80 and NodeMeta.rack != none")
    before: list[bytes] = []
    swapped = CheckDefinition("c-s0-0", "c", "passing", "s0-0"), CheckDefinition("c-s0-2", "c", "critical", "s0-2")
    node = "n0", "10.1.0.0", f"{NODE_ID}0"
    for change in (
        Register(*node, {"rack": "r0"}),
        Register(*node, {"rack": "r0"}, checks=swapped),
        Register(*node, {"rack": "r0"}, checks=(CheckDefinition("of-node", "c", "warning"),)),
        Register(*node, {"rack": "r0"}, services=(ServiceDefinition("s0-3", "s0-3", ("Tag-s0-3",), port=81),)),
        Register(*node, {"rack": "none"}),
    ):
        await acl_api.cluster.apply(change)
        targets = f"{HTTP_SD}?token={token}", f"{in_rack}&token={token}"
        bodies = [(await acl_api.get(target)).body for target in targets]
        assert bodies == [(await AclApi(acl_api.cluster).get(target)).body for target in targets] != before
        before = bodies


@pytest.mark.parametrize("target", [f"{HTTP_SD}?", f"{WITH_PORT}&"])
async def test_cached_response_follows_the_token_and_its_permissions(acl_api: AclApi, target: str) -> None:
    await register_fleet(acl_api)
    token = await token_with(acl_api, RULES)
    counts = [len((await acl_api.get(f"{target}token={secret}")).json) for secret in (acl_api.root, token, "")]
    assert counts == [100, 99, 0]
    policy = (await acl_api.as_root("GET", "/v1/acl/policy/name/p")).json["ID"]
    await acl_api.create(f"/v1/acl/policy/{policy}", Name="p", Rules=RULES + '\nnode "n3" { policy = "deny" }')
    response = await acl_api.get(f"{target}token={token}")
    assert (len(response.json), response.headers["x-consul-results-filtered-by-acls"]) == (74, "true")


@pytest.mark.parametrize("remote", ["", "?dc=dc2"])
async def test_new_cluster_with_the_same_indexes_gets_new_targets(start_cluster: StartCluster, remote: str) -> None:
    old, new = ConsulApi(await start_cluster()), ConsulApi(await start_cluster())
    for consul, port in ((old, 80), (new, 81)):
        await register(consul, 0, [ServiceDefinition("web", "web", port=port)])
    agent = ConsulApi(await start_cluster()) if remote else old
    if remote:
        Gateway(agent.cluster).remotes["dc2"] = old.cluster
    assert (await agent.get(HTTP_SD + remote)).json[0]["targets"] == ["10.1.0.0:80"]

    async def read_in_new_cluster(body: Read, _: object) -> ReplyBody:
        return await new.cluster.agent_client.request(body)

    old.cluster.proxy.intercept(Read, read_in_new_cluster)
    old.cluster.agent_client.cluster_id = "new"
    assert (await agent.get(HTTP_SD + remote)).json[0]["targets"] == ["10.1.0.0:81"]


@for_each(
    ("first", "second", "count"),
    [
        (f"{HTTP_SD}?", f"{HTTP_SD}?", 99),
        (f"{HTTP_SD}?", f"{HTTP_SD}?node-meta=rack:r1", 25),
        (WITH_PORT, WITH_PORT, 99),
        (WITH_PORT, "/v1/catalog/services?filter=Node==n1", 25),
        ("/v1/health/state/any?", "/v1/health/state/any?filter=Status==critical", 1),
    ],
)
async def test_stale_remote_read_needs_no_new_query_in_a_partition(
    consul: ConsulApi, start_cluster: StartCluster, first: str, second: str, count: int
) -> None:
    """The gateway keeps the results of earlier `stale` reads current, and has no others during a partition."""
    dc2 = ConsulApi(await start_cluster())
    Gateway(consul.cluster).remotes["dc2"] = dc2.cluster
    await register_fleet(dc2)
    assert (await consul.get(f"{first}&dc=dc2&stale")).status == 200
    await dc2.cluster.apply(Deregister("n3", service_id="s3-3"))
    cached = [None, *dc2.cluster.proxy.queries]
    dc2.cluster.proxy.on_request = lambda request: None if query_of(request) in cached else NoPathError("partition")
    response = await consul.get(f"{second}&dc=dc2&stale")
    assert response.status == 200
    assert len(response.json) == count


NARROW = [
    ("catalog/services", 'ServiceName == "s1-1"', 1),
    ("catalog/services", "ServiceName == `S1-1`", 0),
    ("catalog/services", '"Tag-s1-1" in ServiceTags and ServicePort == 80', 1),
    ("catalog/services", "NodeMeta.rack == r2", 25),
    ("catalog/services", "Node == n2 and (ServicePort == 80 or ServicePort == 1)", 25),
    ("catalog/services", "Node == nosuch", 0),
    ("catalog/services", "Node == n2 and Node == n3", 0),
    ("health/state/any", 'ServiceName == "s1-1"', 1),
    ("health/state/any", 'ServiceName == "s0-1"', 1),
    ("health/state/any", "Status == critical", 1),
    ("health/state/any", "Status == odd", 0),
    ("health/state/any", 'CheckID == "c-s2-2"', 1),
    ("health/state/any", 'Node == n1 and (Status == passing and Name matches "-2")', 6),
    ("health/state/any", "Node == N1", 0),
    ("health/state/critical", "Status == passing", 0),
    ("health/checks/s1-1", 'ServiceName == "s1-2"', 0),
]
WIDE = [
    ("catalog/services", 'ServiceName == "s1-1" or Node == n2', 26),
    ("catalog/services", 'not ServiceName == "s1-1" and ServicePort == 80', 99),
    ("catalog/services", '"Tag-s1-1" not in ServiceTags and ServicePort == 80', 99),
    ("catalog/services", '"s1-1" in ServiceName', 11),
    ("catalog/services", "ServiceName == consul", 1),
    ("health/state/any", "Status != passing", 1),
    ("health/state/any", "not (Node == n1 and Status == passing)", 76),
    ("health/state/any", 'ServiceName == ""', 1),
    ("health/state/any", r'Node == "\ud800"', 0),
    ("health/state/any", r'Node == "n1\x00"', 0),
]


def filtered(path: str, expression: str, token: str) -> str:
    return f"/v1/{path}?filter={quote(expression)}&token={token}"


async def test_filter_with_an_equality_reads_few_rows(acl_api: AclApi) -> None:
    await register_fleet(acl_api)
    traffic = Traffic(acl_api)
    for path, expression, _ in NARROW:
        traffic.rows = 0
        assert (await acl_api.get(filtered(path, expression, acl_api.root))).status == 200
        assert traffic.rows <= SERVICES_PER_NODE + 2, expression


@pytest.mark.parametrize("mode", ["", "&cached", "&index=1", "&node-meta=rack:r1", "&peer=other"])
async def test_narrowed_read_has_the_result_of_the_whole_filter(acl_api: AclApi, mode: str) -> None:
    await register_fleet(acl_api)
    restricted = await token_with(acl_api, RULES)
    for path, expression, count in NARROW + WIDE:
        for token in (restricted, acl_api.root):
            response = await acl_api.get(filtered(path, expression, token) + mode)
            whole = await acl_api.get(filtered(path, f"not (not ({expression}))", token) + mode)
            assert (response.status, response.json) == (200, whole.json), expression
        assert mode or len(response.json) == count, expression
