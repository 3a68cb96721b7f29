"""An empty variable in a path does not widen a recursive deletion."""

import pytest

from coordd.messages.command import KvPut
from coordd.messages.query import Keys, KvList
from tests.unit.agent.consul.served import AclApi, ConsulApi

PREFIXES = pytest.mark.parametrize("prefix", ["envs//", "envs/./", "envs/a/../", "envs/../", "/envs/", "/"])
BASES = pytest.mark.parametrize("base", ["/v1/kv/", "//v1/kv/", "/v1//kv/", "/./v1/kv/"])


def put(consul: ConsulApi, *keys: str) -> None:
    for key in keys:
        consul.cluster.state.done(KvPut(key, b""))


def keys(consul: ConsulApi) -> tuple[str, ...]:
    return consul.cluster.state.get(Keys, KvList("", keys_only=True)).keys


@BASES
@PREFIXES
async def test_deletion_is_refused_if_only_the_normalized_prefix_has_keys(
    consul: ConsulApi, base: str, prefix: str
) -> None:
    put(consul, "envs/a")
    response = await consul.ask("DELETE", f"{base}{prefix}?recurse")
    assert (response.status, keys(consul)) == (400, ("envs/a",))
    assert repr(prefix) in response.text
    assert "?key=" in response.text


@BASES
@PREFIXES
async def test_deletion_takes_its_prefix_literally(consul: ConsulApi, base: str, prefix: str) -> None:
    put(consul, "envs/a", f"{prefix}b")
    assert (await consul.ask("DELETE", f"{base}{prefix}?recurse")).json is True
    assert keys(consul) == ("envs/a",)


@pytest.mark.parametrize("target", ["/v1/kv//app/?", "//v1/kv//app/?", "/v1/kv/envs%2F%2F?", "/v1/kv/?key=envs//&"])
async def test_deletion_can_be_repeated(consul: ConsulApi, target: str) -> None:
    put(consul, "/app/a", "envs//a", "envs/a")
    for _ in range(2):
        assert (await consul.ask("DELETE", f"{target}recurse")).json is True
    assert keys(consul) == ("envs//a" if "app" in target else "/app/a", "envs/a")


async def test_base_url_with_a_trailing_slash_is_redirected(consul: ConsulApi) -> None:
    response = await consul.ask("DELETE", "//v1/kv/envs/a/?recurse")
    assert (response.status, response.headers["location"]) == (307, "/v1/kv/envs/a/?recurse")


@BASES
async def test_other_requests_are_redirected(consul: ConsulApi, base: str) -> None:
    put(consul, "envs/a")
    for method, rest, status in ("GET", "?recurse", 301), ("DELETE", "a", 307), ("PUT", "a", 307):
        response = await consul.ask(method, f"{base}envs//{rest}")
        assert (response.status, response.headers["location"]) == (status, f"/v1/kv/envs/{rest}")


async def test_refusal_reveals_no_hidden_keys(acl_api: AclApi) -> None:
    await acl_api.create("/v1/acl/policy", Name="envs", Rules='key_prefix "envs/" { policy = "write" }')
    token = (await acl_api.create("/v1/acl/token", Policies=[{"Name": "envs"}]))["SecretID"]
    put(acl_api, "envs/a", "hidden/a")
    for prefix, status in ("envs//", 400), ("hidden//", 403), ("missing//", 403):
        assert (await acl_api.ask("DELETE", f"/v1/kv/{prefix}?recurse&token={token}")).status == status
    assert keys(acl_api) == ("envs/a", "hidden/a")
