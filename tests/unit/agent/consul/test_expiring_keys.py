"""/v1/coordd/expiring: keys with a TTL."""

import contextlib

import pytest

from coordd.messages.query import KvGet, KvPairs
from tests.unit.agent.consul.served import ConsulApi

PATH = "/v1/coordd/expiring/a"


async def test_ttl_is_set_renewed_and_removed(consul: ConsulApi) -> None:
    assert (await consul.get(PATH)).status == 404
    assert (await consul.put(f"{PATH}?ttl=1h&flags=7&cas=0", b"v")).json is True
    assert (await consul.get("/v1/kv/a")).json[0]["Flags"] == 7
    first = await consul.get(f"{PATH}?cached")
    assert (await consul.put(f"{PATH}?ttl=2h&cas=0", b"v")).json is False
    assert (await consul.get(PATH)).json == first.json

    assert (await consul.put(f"{PATH}?ttl=8784h&flags=7", b"v")).json is True
    for option in ("", "cached", "stale", f"index={first.index}&wait=10ms"):
        renewed = await consul.get(f"{PATH}?{option}")
        assert renewed.index == first.index
        assert renewed.json["ExpiresAt"] > first.json["ExpiresAt"]

    await consul.put("/v1/kv/a?flags=7", b"v")
    assert (await consul.get(PATH)).json == {"ExpiresAt": None}


async def test_invalid_put_writes_nothing(consul: ConsulApi) -> None:
    ttls = ("", "0", "0s", "-1h", "10", "7d", "999ms", "8785h", "9" * 5000 + "s")
    for query in ("", *(f"ttl={ttl}" for ttl in ttls), "ttl=1h&acquire=s", "ttl=1h&release=s", "ttl=1h&cas=x"):
        assert (await consul.put(f"{PATH}?{query}", b"v")).status == 400, query
    assert (await consul.put("/v1/coordd/expiring/?ttl=1h", b"v")).status == 400
    assert (await consul.get("/v1/kv/a")).status == 404


async def test_held_key_gets_no_ttl(consul: ConsulApi) -> None:
    await consul.put(f"/v1/kv/a?acquire={await consul.session()}", b"v")
    response = await consul.put(f"{PATH}?ttl=1h", b"v")
    assert response.status == 409
    assert "both a TTL and a session" in response.text


@pytest.mark.parametrize("query", ["ttl=1s", "ttl=1h&cas=0", "ttl=10&flags=7"])
async def test_ttl_on_consuls_path_is_refused(consul: ConsulApi, query: str) -> None:
    response = await consul.put(f"/v1/kv/a?{query}", b"v")
    assert response.status == 400
    assert "/v1/coordd/expiring/" in response.text
    assert (await consul.get("/v1/kv/a")).status == 404


async def test_view_has_no_date_that_a_renewal_would_outdate(consul: ConsulApi) -> None:
    await consul.put(f"{PATH}?ttl=1h", b"v")
    async with contextlib.aclosing(consul.cluster.client().subscribe(KvGet("a", with_expiry=True))) as views:
        value = (await anext(views)).value
    assert isinstance(value, KvPairs)
    assert (len(value.pairs), value.expires_at) == (1, None)
