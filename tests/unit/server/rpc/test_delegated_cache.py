"""A Raft group caches the permissions of a whole fleet."""

import socket
from contextlib import closing

from coordd.messages.client import ReadResult, Reply
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.query import TokenRules
from coordd.server.rpc.delegated_acl import DelegatedAcl
from coordd.transport.pipe import Pipe


def test_many_tokens_stay_cached_and_keep_their_authorizer() -> None:
    parent, child = map(Pipe, socket.socketpair())
    acl = DelegatedAcl(child, lambda: 0.0)

    def resolve(token: str) -> None:
        acl.ask(token)
        (frame,) = parent.receive()
        rules = TokenRules(token, True, False, ('{"key": {"a": "read"}}',))
        parent.send(encode_reply(Reply(decode_request(frame).id, ReadResult(1, rules))))
        acl.take_in()

    with closing(parent), closing(child):
        resolve("0")
        first = acl.of("0")
        for number in range(1, 1_100):
            resolve(str(number))
        assert acl.of("0") == first
        resolve("0")
        assert acl.of("0") == first
