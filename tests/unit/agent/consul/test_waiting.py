"""Who waits for a change is told what anybody who asks anew is told."""

import asyncio

import pytest

from tests.unit.agent.consul.served import Got, Served

QUERY = {"Name": "q", "Service": {"Service": "web"}}
WEB = {"Node": "n1", "Address": "10.0.0.1", "Service": {"Service": "web", "Tags": ["a"]}}
CHECKED = {**WEB, "SkipNodeUpdate": True, "Check": {"CheckID": "c", "ServiceID": "web", "Status": "critical"}}
COORDINATE = {"Vec": [0.1] * 8, "Error": 1.5, "Adjustment": 0, "Height": 0.001}
READS = (
    "catalog/nodes",
    "catalog/nodes?node-meta=a:b",
    "catalog/services",
    "catalog/service/web",
    "catalog/service/web?tag=b",
    "catalog/service/web?filter=ServicePort==81",
    "catalog/node/N1",
    "catalog/node-services/n1",
    "health/node/n1",
    "health/checks/web",
    "health/service/web",
    "health/service/web?passing",
    "health/state/any",
    "health/state/critical",
    "kv/a/b",
    "kv/a/?recurse",
    "kv/?keys",
    "session/list",
    "session/node/n1",
    "session/info/{session}",
    "query",
    "query/{query}",
    "event/list",
    "coordinate/nodes",
)
WRITES: tuple[tuple[str, str, object], ...] = (
    ("PUT", "kv/a/b", b"1"),
    ("PUT", "kv/a/b?acquire={session}", b"2"),
    ("PUT", "txn", [{"KV": {"Verb": "set", "Key": "a/c", "Value": "eA=="}}]),
    ("PUT", "catalog/register", {**WEB, "NodeMeta": {"a": "b"}}),
    ("PUT", "catalog/register", {**WEB, "Service": {"Service": "web", "Tags": ["b"], "Port": 81}}),
    ("PUT", "catalog/register", CHECKED),
    ("PUT", "catalog/register", {"Node": "n2", "Address": "10.0.0.2", "Service": {"Service": "web"}}),
    ("PUT", "event/fire/e", b""),
    ("PUT", "coordinate/update", {"Node": "n1", "Coord": COORDINATE}),
    ("PUT", "query/{query}", {**QUERY, "Name": "r"}),
    ("DELETE", "query/{query}", b""),
    ("PUT", "session/destroy/{session}", b""),
    ("DELETE", "kv/a/?recurse", b""),
    ("PUT", "catalog/deregister", {"Node": "n1", "ServiceID": "web"}),
    ("PUT", "catalog/deregister", {"Node": "n1"}),
)


@pytest.mark.parametrize("read", READS)
async def test_blocking_query_sees_every_change(consul: Served, read: str) -> None:
    await consul.put("/v1/catalog/register", WEB)
    ids = {
        "session": await consul.session(Node="n1", NodeChecks=[], LockDelay="0s"),
        "query": (await consul.ask("POST", "/v1/query", QUERY)).json["ID"],
    }
    target = f"/v1/{read.format(**ids)}"
    heard = 0
    for method, path, body in WRITES:
        before = await consul.get(target)
        if "x-consul-index" not in before.headers:
            break  # it was deleted
        joint = "&" if "?" in target else "?"
        waiting = asyncio.create_task(consul.get(f"{target}{joint}index={before.index}&wait=1m"))
        await asyncio.sleep(0)
        assert (await consul.ask(method, f"/v1/{path.format(**ids)}", body)).status == 200, path
        now = await consul.get(target)
        if _told(now) != _told(before):
            assert _told(await asyncio.wait_for(waiting, 5)) == _told(now), path
            heard += 1
        waiting.cancel()
    assert heard


def _told(answer: Got) -> tuple[int, bytes]:
    return answer.status, answer.body
