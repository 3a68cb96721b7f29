"""The streaming methods of etcd's JSON gateway."""

import json
from base64 import b64decode
from contextlib import aclosing

import pytest

from tests.unit.agent.etcd.served import EtcdApi, ask


@pytest.mark.parametrize("size", [1, 200_000])
async def test_watch_sends_events(etcd: EtcdApi, size: int) -> None:
    reply = await ask(etcd, "watch", b'{"create_request": {"key": "YQ=="}}')
    async with aclosing(reply.body) as lines:
        assert json.loads(await anext(lines))["result"]["created"]
        await etcd.call("Put", key=b"a", value=b"v" * size)
        (event,) = json.loads(await anext(lines))["result"]["events"]
    assert b64decode(event["kv"]["value"]) == b"v" * size


async def test_keepalive_sends_the_ttl(etcd: EtcdApi) -> None:
    await etcd.call("LeaseGrant", ID=7, TTL=60)
    async with aclosing((await ask(etcd, "lease/keepalive", b'{"ID": 7}')).body) as lines:
        assert json.loads(await anext(lines))["result"]["TTL"] == "60"


async def test_observe_sends_the_leader(etcd: EtcdApi) -> None:
    await etcd.call("LeaseGrant", ID=7, TTL=60)
    await etcd.call("Campaign", name=b"a", lease=7, value=b"me")
    async with aclosing((await ask(etcd, "election/observe", b'{"name": "YQ=="}')).body) as lines:
        assert b64decode(json.loads(await anext(lines))["result"]["kv"]["value"]) == b"me"
