"""coordd has one admin partition and one namespace. A request for another one must not reach their data."""

from tests.unit.agent.consul.served import AclApi, ConsulApi
from tests.unit.agent.support.cases import for_each

ENTERPRISE = "Partitions are a Consul Enterprise feature"


@for_each(
    "path", ["/v1/kv/k", "/v1/catalog/nodes", "/v1/coordinate/nodes", "/v1/agent/members", "/v1/health/state/any"]
)
async def test_other_partitions_are_refused(consul: ConsulApi, path: str) -> None:
    await consul.put("/v1/kv/k", "one")
    assert (await consul.get(path)).status == 200  # and cached
    assert (await consul.get(f"{path}?partition=default")).status == 200
    by_parameter = await consul.get(f"{path}?partition=a")
    assert (by_parameter.status, by_parameter.text) == (
        400,
        f'Bad request: Invalid query parameter: "partition" - {ENTERPRISE}',
    )
    by_header = await consul.get(path, **{"X-Consul-Partition": "a"})
    assert (by_header.status, by_header.text) == (
        400,
        f'Bad request: Invalid header: "X-Consul-Partition" - {ENTERPRISE}',
    )


@for_each(
    ("path", "body"),
    [
        ("/v1/kv/k?partition=a", "one"),
        ("/v1/txn?partition=a", [{"KV": {"Verb": "set", "Key": "k"}}]),
        ("/v1/txn", [{"KV": {"Verb": "set", "Key": "k", "Partition": "a"}}]),
        ("/v1/catalog/register", {"Node": "n", "Address": "10.0.0.1", "Partition": "a"}),
        ("/v1/catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "s", "Partition": "a"}}),
    ],
)
async def test_writes_to_other_partitions_change_nothing(consul: ConsulApi, path: str, body: object) -> None:
    refused = await consul.put(path, body)
    assert (refused.status, ENTERPRISE in refused.text) == (400, True)
    assert (await consul.get("/v1/kv/k")).status == 404
    assert (await consul.get("/v1/catalog/node/n")).json is None


@for_each("slash", ["%252F", "%2F", "/"])
async def test_builtin_policy_is_found_however_its_slash_is_escaped(acl_api: AclApi, slash: str) -> None:
    """Consul's Go client escapes the slash in a policy's name twice."""
    policy = await acl_api.as_root("GET", f"/v1/acl/policy/name/builtin{slash}global-read-only")
    assert (policy.status, policy.json["Name"]) == (200, "builtin/global-read-only")


async def test_token_with_a_name_is_accepted(acl_api: AclApi) -> None:
    assert (await acl_api.create("/v1/acl/token", Name="ci", Description="builds"))["Description"] == "builds"
