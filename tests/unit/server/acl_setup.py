"""A leader with ACLs enabled, three tokens and some data."""

from hashlib import sha256

import msgspec

from coordd.messages import command as c
from coordd.messages import keyspace, levels
from coordd.messages import prepared_query as p
from coordd.messages.client import Written
from coordd.messages.coordinate import Coordinate, UpdateCoordinates
from coordd.messages.event import FireEvent
from tests.support.server.builders import expect, hello, key, write
from tests.support.server.harness import MakeServer, RequestHarness, code

ROOT, NOBODY, USER = "root-secret-0001", "nobody-secret-0002", "user-secret-0003"
SECRETS = (ROOT, NOBODY, USER)
RULES = '{"key_prefix": {"mine/": "write"}, "node": {"n1": "write"}, "session": {"n1": "write"}}'


def hashed(secret: str) -> bytes:
    return sha256(secret.encode()).digest()


def secured(make_server: MakeServer) -> RequestHarness:
    """Return a leader with ACLs, a node, a service, a session and keys.

    ROOT is a management token, USER has `RULES`, and NOBODY has no permissions.
    """
    server = make_server()
    for number, peer in enumerate(server.peers, start=2):
        greeting = msgspec.structs.replace(hello(peer), level=levels.SUPPORTED, boot=1)
        server.levels.heard(key(f"s{number}"), greeting)
    server.clients.tick(server.now)
    server.run()
    commands: list[c.Command] = [
        c.AclBootstrap("root", hashed(ROOT)),
        c.AclPutPolicy("some", RULES),
        c.AclPutToken("nobody", hashed(NOBODY)),
        c.AclPutToken("user", hashed(USER), ("some",)),
        c.Register("n1", "10.1.1.1", services=(c.ServiceDefinition("web1", "web"),)),
        c.CreateSession("session1", "n1", ttl_ms=20_000, node_checks=()),
        c.KvPut("mine/a", b"1"),
        c.KvPut("other/a", b"1"),
    ]
    for command in commands:
        body = expect(Written, server.request(write(command), token=ROOT))
        assert isinstance(body.result, c.Done), body
    later: tuple[c.Command, ...] = (
        p.PutPreparedQuery("query1", p.PreparedQuery("web", "some")),
        FireEvent("event1", "deploy"),
        UpdateCoordinates((("n1", Coordinate()),)),
        keyspace.SetHistory(),
        keyspace.KvChange(keyspace.Put("other/new", b"1")),
    )
    for command in later:
        assert code(server.request(write(command), token=ROOT)) == "Written"
    return server
