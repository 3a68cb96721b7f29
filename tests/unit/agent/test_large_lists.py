"""The agent joins the pages of a long list for the library, up to the size of one response."""

from coordd.client.request_types import expect
from coordd.errors import InvalidError
from coordd.messages import command as c
from coordd.messages.client import PROTOCOL_VERSION, Error, Read, ReadResult, ReplyBody, Request
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.query import KvList
from coordd_agent.httpserver.paths import NATIVE_PATH
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import UnitCluster

KEYS = [f"big/{number:02}" for number in range(20)]
VALUE = bytes(480_000)


def fill(cluster: UnitCluster) -> None:
    for key in KEYS:
        cluster.state.done(c.KvPut(key, VALUE))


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
