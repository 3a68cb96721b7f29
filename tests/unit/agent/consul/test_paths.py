"""Keys and ids with empty or dot segments are reachable, and never confused with others."""

from urllib.parse import quote

import pytest

from coordd.messages.command import KvPut
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cases import for_each

NAMES = ("/a", "a//b", "//", "a/", "a//", "http://10.0.0.1:80/x", "a/../b", "a/./b", "..", ".", "/", "a/b")


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("way", ["/v1/kv/{}?", "/v1/kv/?key={}&"])
async def test_key_with_unusual_segments_is_addressed_exactly(consul: ConsulApi, name: str, way: str) -> None:
    for other in {*NAMES, "a", "b"} - {name}:
        consul.cluster.state.done(KvPut(other, b"other"))
    target = way.format(quote(name, safe="").replace(".", "%2E"))
    assert (await consul.get(f"{target}raw")).status == 404
    assert (await consul.put(f"{target}flags=7", b"1")).json is True
    assert (await consul.get(target)).json[0]["Key"] == name
    assert (await consul.get(f"{target}raw")).body == b"1"
    expiring = target.replace("/v1/kv/", "/v1/coordd/expiring/")
    assert (await consul.put(f"{expiring}ttl=1h", b"1")).json is True
    assert (await consul.get(expiring)).json["ExpiresAt"]
    assert (await consul.ask("DELETE", f"{target}cas=1")).json is False
    assert (await consul.ask("DELETE", target)).json is True
    assert (await consul.get(target)).status == 404
    left = (await consul.get("/v1/kv/?recurse")).json
    assert {pair["Key"] for pair in left} == {*NAMES, "a", "b"} - {name}
    assert {pair["Value"] for pair in left} == {"b3RoZXI="}


async def test_binary_keys_are_reachable_by_the_names_that_the_web_ui_gets(consul: ConsulApi) -> None:
    for key in ("%FF%FEx", "%80", "%EF%BF%BD"):
        assert (await consul.put(f"/v1/kv/{key}", key.encode())).json is True
        assert (await consul.get(f"/v1/kv/?key={key}&raw")).body == key.encode()
    for name in (await consul.get("/v1/coordd/keys")).json["Keys"]:
        assert (await consul.ask("DELETE", f"/v1/kv/?key={quote(name, safe='')}")).json is True
    assert (await consul.get("/v1/kv/?keys")).json == []


async def test_path_with_empty_segments_redirects_unless_its_key_exists(consul: ConsulApi) -> None:
    response = await consul.put("/v1/kv/a//b?flags=7", b"1")
    assert (response.status, response.headers["location"]) == (307, "/v1/kv/a/b?flags=7"), (
        "a client sends the body again"
    )
    assert (await consul.get("/v1/kv/?keys")).json == []
    response = await consul.get("/v1/kv//a/./b?raw")
    assert (response.status, response.headers["location"]) == (301, "/v1/kv/a/b?raw")
    consul.cluster.state.done(KvPut("a//b", b"this"))
    consul.cluster.state.done(KvPut("a/b", b"other"))
    assert (await consul.get("/v1/kv/a//b?raw")).body == b"this"
    assert (await consul.put("/v1/kv/a//b", b"new")).json is True
    assert (await consul.get("/v1/kv/a%2F%2Fb?raw")).body == b"new"
    assert (await consul.get("/v1/kv/a//?keys")).json == ["a//b"]
    assert (await consul.ask("DELETE", "/v1/kv/a//?recurse")).json is True
    assert (await consul.get("/v1/kv/a/b?raw")).body == b"other"


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("safe", ["", "/"])
async def test_service_with_any_id_can_be_deregistered(consul: ConsulApi, name: str, safe: str) -> None:
    for service_id in (name, "a", "x"):
        check = {"CheckID": f"check {service_id}", "TTL": "1h"}
        assert (
            await consul.put("/v1/agent/service/register", {"ID": service_id, "Name": "web", "Check": check})
        ).status == 200
    written = quote(name, safe=safe)
    assert (await consul.put(f"/v1/agent/service/maintenance/{written}?enable=true")).status == 200
    assert (await consul.put(f"/v1/agent/service/deregister/{written}")).status == 200
    assert set((await consul.get("/v1/agent/services")).json) == {"a", "x"}


async def test_check_id_in_a_path_is_not_normalized(consul: ConsulApi) -> None:
    for check in ("/a", "a"):
        await consul.put("/v1/agent/check/register", {"ID": check, "Name": "n", "TTL": "1h"})
    assert (await consul.put("/v1/agent/check/pass//a")).status == 200
    checks = (await consul.get("/v1/agent/checks")).json
    assert {check_id: checks[check_id]["Status"] for check_id in checks} == {"/a": "passing", "a": "critical"}
    assert (await consul.put("/v1/agent/check/deregister//a")).status == 200
    assert set((await consul.get("/v1/agent/checks")).json) == {"a"}


@for_each(
    ("path", "moved"),
    [
        ("//v1/kv/a%2F%2Fb", "/v1/kv/a%2F%2Fb"),
        ("/v1//kv/a", "/v1/kv/a"),
        ("/v1/./kv/a", "/v1/kv/a"),
        ("/v1/kv", "/v1/kv/"),
    ],
)
async def test_endpoint_path_is_normalized_by_a_redirect(consul: ConsulApi, path: str, moved: str) -> None:
    for method, status in (("GET", 301), ("PUT", 307), ("DELETE", 307)):
        response = await consul.ask(method, path)
        assert (response.status, response.headers["location"]) == (status, moved)
