"""GET /v1/coordd/keys/versions."""

import asyncio
from typing import Any
from urllib.parse import quote

from coordd.messages.command import KvDeleteTree, KvPut
from coordd.messages.key_versions import EnableVersions
from tests.unit.agent.consul.served import AclApi, ConsulApi
from tests.unit.agent.support.cases import for_each

PATH = "/v1/coordd/keys/versions"


async def all_pages(consul: ConsulApi, query: str) -> list[Any]:
    versions, after = [], ""
    while True:
        page = (await consul.get(f"{PATH}?{query}&limit=2&after={quote(after)}")).json
        assert len(page["Versions"]) <= 2
        versions += page["Versions"]
        if not (after := page["Next"]):
            return versions


async def test_versions_have_values_and_flags(consul: ConsulApi) -> None:
    for command in (KvPut("a", b"\xff", 2**64 - 1), EnableVersions("a"), KvPut("a", b""), KvDeleteTree("a")):
        await consul.cluster.apply(command)
    versions = await all_pages(consul, "key=a&previous")
    assert [(row["Action"], row["Value"], row["Flags"], row["Previous"], bool(row["Time"])) for row in versions] == [
        ("delete", None, 0, "", True),
        ("put", "", 0, "/w==", True),
        ("initial", "/w==", 2**64 - 1, None, False),
    ]


async def test_prefix_change_and_deleted_keys_are_paged(consul: ConsulApi) -> None:
    await consul.cluster.apply(EnableVersions("a/"))
    for name in ("1", "2%20%26+", "3%FF", "4"):
        await consul.put(f"/v1/kv/a/{name}", b"1")
    deletion = await consul.cluster.apply(KvDeleteTree("a/"))
    await consul.put("/v1/kv/a/4", b"2")
    assert len(await all_pages(consul, "recurse")) == 9
    assert [row["OtherKeys"] for row in await all_pages(consul, f"recurse&change={deletion.index}")] == [3] * 4
    deleted = await all_pages(consul, "key=a/&recurse&deleted")
    assert [row["Key"][:3] for row in deleted] == ["a/3", "a/2", "a/1"]
    for row in deleted:
        assert len(await all_pages(consul, f"key={quote(row['Key'])}")) == 2


async def test_blocking_query_returns_a_new_version(consul: ConsulApi) -> None:
    await consul.cluster.apply(EnableVersions("a"))
    first = await consul.get(f"{PATH}?key=a")
    waiting = asyncio.create_task(consul.get(f"{PATH}?key=a&index={first.index}&wait=10m"))
    await consul.put("/v1/kv/a", b"1")
    assert len((await waiting).json["Versions"]) == 1


async def test_token_sees_only_the_versions_of_readable_keys(acl_api: AclApi) -> None:
    acl_api.cluster.state.done(EnableVersions(""))
    await acl_api.create("/v1/acl/policy", Name="a", Rules='key "a" { policy = "write" }')
    token = await acl_api.create("/v1/acl/token", Description="alice", Policies=[{"Name": "a"}])
    headers = {"X-Consul-Token": token["SecretID"]}
    await acl_api.ask("PUT", "/v1/kv/a", b"1", headers)
    await acl_api.as_root("PUT", "/v1/kv/b", b"1")
    (version,) = (await acl_api.get(f"{PATH}?recurse", **headers)).json["Versions"]
    assert (version["Key"], version["Author"], version["AccessorID"]) == ("a", "alice", token["AccessorID"])
    assert (await acl_api.get(f"{PATH}?key=b", **headers)).status == 403


@for_each("query", ["", "key=a&limit=x", "key=a&after=x", "key=a&change=-1", f"key=a&change={2**63}"])
async def test_invalid_parameters_are_refused(consul: ConsulApi, query: str) -> None:
    assert (await consul.get(f"{PATH}?{query}")).status == 400
