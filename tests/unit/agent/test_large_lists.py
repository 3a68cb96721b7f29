"""A list that exceeds one frame reaches the library by each path through an agent."""

from pathlib import Path

import pytest

from coordd.client.request_types import expect
from coordd.errors import InvalidError
from coordd.messages import command as c
from coordd.messages.client import PROTOCOL_VERSION, Error, Info, InfoRequest, Read, ReadResult, ReplyBody, Request
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.query import KvList
from coordd_agent.httpserver.paths import NATIVE_PATH
from tests.support.waiting import TIMEOUT_S
from tests.unit.agent import test_local
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import UnitCluster, secret_hash
from tests.unit.agent.test_local import local_socket

KEYS = [f"big/{number:02}" for number in range(20)]
VALUE = bytes(480_000)


def fill(cluster: UnitCluster) -> None:
    for key in KEYS:
        cluster.state.done(c.KvPut(key, VALUE))


@pytest.mark.usefixtures("real_io")
async def test_filtered_list_passes_the_socket(cluster: UnitCluster, tmp_path: Path) -> None:
    fill(cluster)
    cluster.state.done(c.KvPut("big/secret/a", b""))
    cluster.state.done(c.AclBootstrap("root", secret_hash("root")))
    cluster.state.done(c.AclPutPolicy("p", '{"key_prefix": {"big/": "read", "big/secret/": "deny"}}'))
    cluster.state.done(c.AclPutToken("id", secret_hash("secret"), ("p",)))
    async with local_socket(tmp_path, cluster) as (_, _, client):
        result = await client.read(KvList("big/"), timeout=TIMEOUT_S / 4)
    assert [pair.key for pair in result.value.pairs] == KEYS


@pytest.mark.usefixtures("real_io")
async def test_any_oversized_reply_on_the_socket_is_an_error(
    cluster: UnitCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(test_local, "agent_info", lambda: Info({"problem": "x" * 9 * 2**20}))
    async with local_socket(tmp_path, cluster) as (_, _, client):
        with pytest.raises(InvalidError, match="request less data"):
            await client.request(InfoRequest(), timeout=TIMEOUT_S / 4)


async def list_in_one_piece(consul: ConsulApi) -> ReplyBody:
    request = Request(PROTOCOL_VERSION, 1, "", 10_000, Read(KvList("big/")))
    return decode_reply((await consul.ask("POST", NATIVE_PATH, encode_request(request))).body).body


async def test_agent_joins_the_pages_for_caches_and_templates(cluster: UnitCluster) -> None:
    fill(cluster)
    reply = expect(await list_in_one_piece(ConsulApi(cluster)), ReadResult)
    assert [pair.key for pair in reply.value.pairs] == KEYS


async def test_agent_refuses_a_list_that_the_library_could_not_receive(cluster: UnitCluster) -> None:
    for number in range(36):  # more than 16 MiB
        cluster.state.done(c.KvPut(f"big/{number:02}", VALUE))
    consul = ConsulApi(cluster)
    assert expect(await list_in_one_piece(consul), Error).code == InvalidError.code
    assert len((await consul.get("/v1/kv/big/?recurse")).json) == 36
