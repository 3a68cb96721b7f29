"""A leader that answers too late is reported as a timeout, and not as absent."""

import random

import msgspec
import pytest

from coordd.client.protocol.core import ClientCore
from coordd.errors import NoAnswerError, NoLeaderError, OutcomeUnknownError, RequestError
from coordd.messages.client import Body, Error, Read, Reply, ReplyBody, ServerInfo, Servers, ServersRequest, Write
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.command import KvPut, encode
from coordd.messages.query import KvGet
from coordd.types import make_server_id

JOIN_PORT = Error("no-leader", "this is a join port: send requests to a client port", reason="JOIN_PORT")
FOLLOWER = Error("not-leader", "this server does not lead", "leader")
READ = Read(KvGet("k"))
WRITE = Write(msgspec.Raw(encode(KvPut("k", b"v"))), client=7, number=1)


def failure(body: Body, replies: dict[str, Error], unreachable: str = "") -> RequestError:
    """Return the error of a call that `leader` never answers, while other addresses send `replies`."""
    members = ["leader", *replies.keys() - {"join"}]
    infos = tuple(
        ServerInfo(make_server_id(name, "0" * 32), "", name, "key", True, name == "leader") for name in members
    )
    core = ClientCore({next(iter(replies)): "key"}, 0.0, rng=random.Random(1))
    for step in range(200):
        now = step / 20
        for address in core.targets.keys() - core.servers.up - {unreachable}:
            core.connected(address, now)
        if step == 5:
            core.start(core.new_call(body, now, timeout=7.0), now)
        core.tick(now)
        for send in core.take_sends(now):
            is_list = isinstance(decode_request(send.frame).body, ServersRequest)
            reply: ReplyBody | None = Servers("c", "dc1", infos) if is_list else replies.get(send.server)
            if reply is not None:
                core.received(send.server, encode_reply(Reply(send.request, reply)), now)
        for _, result in core.take_completed():
            assert isinstance(result, RequestError)
            return result
    raise AssertionError("the call did not complete")


@pytest.mark.parametrize(
    "replies",
    [{"join": JOIN_PORT}, {"follower": FOLLOWER}, {"join": JOIN_PORT, "follower": FOLLOWER}],
    ids=["join port", "follower", "both"],
)
@pytest.mark.parametrize(("body", "kind"), [(READ, NoAnswerError), (WRITE, OutcomeUnknownError)], ids=["read", "write"])
def test_busy_leader_causes_a_timeout(body: Body, kind: type, replies: dict[str, Error]) -> None:
    error = failure(body, replies)
    assert type(error) is kind
    assert "before the deadline" in error.text
    assert not any(reply.text in error.text for reply in replies.values())


def test_join_port_alone_gives_advice_for_the_user() -> None:
    error = failure(READ, {"join": JOIN_PORT}, unreachable="leader")
    assert isinstance(error, NoLeaderError)
    assert "check that the cluster is bootstrapped" in error.text


def test_silent_leader_is_absent_once_its_followers_have_lost_it() -> None:
    assert isinstance(failure(READ, {"follower": Error("not-leader", "this server does not lead")}), NoLeaderError)
