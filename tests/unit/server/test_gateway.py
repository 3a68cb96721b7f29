"""Tests how a server supervises its gateway process and forwards requests through it."""

from collections.abc import Iterator
from uuid import UUID

import msgspec
import pytest

from coordd.messages import command as c
from coordd.messages import gateway as g
from coordd.messages.client import Error, Read, ReadResult, ServersRequest, Unsubscribe, Written
from coordd.messages.codec import wrap_for_forwarding
from coordd.messages.command import KvDelete
from coordd.messages.datacenter import (
    Datacenters,
    DatacentersRequest,
    InviteDatacenter,
    LeaveDatacenter,
    Offer,
    RenewDatacenter,
    ServerElsewhere,
)
from coordd.messages.groups import AddGroup
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import KvGet, KvPairs, ListNodes, ServiceHealth
from coordd.server import gateway
from coordd.server.requests.audit import Audit
from coordd.server.rpc.replies import Waiter
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer
from tests.unit.server.acl_setup import NOBODY, ROOT, hashed, secured
from tests.unit.server.gateway_harness import DC2, FakeGateway, GatewayFixture, gateway_fixture, link_status

REMOTE_READ = wrap_for_forwarding("dc2", Read(KvGet("a")))


@pytest.fixture
def fixture(make_server: MakeServer) -> Iterator[GatewayFixture]:
    yield from gateway_fixture(make_server(1))


@pytest.fixture
def guarded(make_server: MakeServer) -> Iterator[GatewayFixture]:
    """Yield a leader with ACLs enabled."""
    yield from gateway_fixture(secured(lambda: make_server(1)))


def test_gateway_is_not_started_without_a_remote_datacenter(fixture: GatewayFixture) -> None:
    for _ in range(3):
        fixture.tick(10)
    assert fixture.children == []
    assert fixture.server.codes(fixture.server.send(REMOTE_READ)) == ["no-path"]


def test_request_is_forwarded_with_its_token_and_the_reply_is_passed_back(fixture: GatewayFixture) -> None:
    child = fixture.join_dc2()
    (configured,) = child.receive()
    assert configured == g.Configure((g.Joined("dc2", "c2", DC2.servers, "its token"),), leads=True)
    number = fixture.server.send(REMOTE_READ, token="caller's", budget_ms=10_000)
    forward = expect(g.Forward, *child.receive())
    assert (forward.datacenter, forward.token, forward.body) == ("dc2", "caller's", REMOTE_READ.body)
    assert 9_000 <= forward.budget_ms < 10_000
    reply = msgspec.Raw(msgspec.msgpack.encode(ReadResult(5, KvPairs(()))))
    child.send(g.Answer(forward.number, reply))
    child.send(g.Answer(forward.number, reply))  # a duplicate is ignored
    fixture.tick()
    assert fixture.server.replies.to(number) == [reply]


def test_request_without_a_path_is_counted(fixture: GatewayFixture) -> None:
    child = fixture.join_dc2(up=False)
    child.receive()
    number = fixture.server.send(REMOTE_READ)  # the gateway may have a cached reply
    forward = expect(g.Forward, *child.receive())
    child.send(g.Failed(forward.number, Error("no-path", "No path to datacenter")))
    fixture.tick()
    assert fixture.server.codes(number) == ["no-path"]
    assert fixture.server.codes(fixture.server.send(wrap_for_forwarding("dc3", Read(KvGet("a"))))) == ["no-path"]
    assert child.receive() == []
    datacenters = expect(Datacenters, fixture.server.request(DatacentersRequest()))
    assert (
        datacenters.name,
        [(remote.name, remote.up, remote.refused, remote.fault) for remote in datacenters.joined],
    ) == ("test", [("dc2", False, 1, "cut")])
    metrics = fixture.gateway.metrics()
    assert (metrics["datacenters_joined"], metrics["datacenters_cut"], metrics["datacenter_refused"]) == (1, 1, 1)


def test_connecting_link_is_not_reported_as_lost(fixture: GatewayFixture) -> None:
    assert isinstance(fixture.server.request(write(DC2)), Written)
    fixture.tick()
    for status in (g.LinkStatus("dc2", False, 0, -1, "", ()), link_status(), link_status(up=False)):
        fixture.children[-1].send(g.StatusReport((status,)))
        fixture.tick()
    assert fixture.logged == ["datacenter reached", "datacenter lost"]


def test_exited_process_is_restarted_with_backoff(fixture: GatewayFixture) -> None:
    child = fixture.join_dc2()
    number = fixture.server.send(REMOTE_READ, budget_ms=60_000)
    child.pipe.close()
    fixture.tick()
    assert fixture.server.codes(number) == ["outcome-unknown"]
    assert fixture.server.codes(fixture.server.send(REMOTE_READ)) == ["no-path"]
    assert child.killed
    fixture.tick(0.5)
    assert len(fixture.children) == 1
    fixture.tick(1)
    assert len(fixture.children) == 2
    fixture.children[1].status = 1
    fixture.tick()
    fixture.tick(1.5)
    assert len(fixture.children) == 2
    fixture.tick(1)
    assert len(fixture.children) == 3
    assert fixture.watched == [True, False, True, False, True]


def test_hung_or_garbled_gateway_is_replaced(fixture: GatewayFixture) -> None:
    hanging = fixture.join_dc2()
    fixture.tick(16)
    assert hanging.killed
    fixture.tick(2)
    fixture.children[1].pipe.send(b"\xc1")
    fixture.tick()
    assert fixture.children[1].killed


def test_forwarded_request_times_out(fixture: GatewayFixture) -> None:
    child = fixture.join_dc2()
    number = fixture.server.send(REMOTE_READ, budget_ms=2_000)
    fixture.tick(3)
    assert fixture.server.codes(number) == ["outcome-unknown"]
    assert not child.killed
    assert isinstance(child.receive()[-1], g.Forget)


def test_forwarded_write_is_audited_after_its_client_has_left(fixture: GatewayFixture) -> None:
    fixture.join_dc2()
    lines: list[bytes] = []
    audit = fixture.server.clients.api._audit = Audit(lines.append, reads=False)
    for body in (REMOTE_READ, wrap_for_forwarding("dc2", write(KvDelete("a")))):
        fixture.server.send(body, connection=b"leaves")
    fixture.server.clients.gateway.gone(b"leaves")
    (line,) = lines
    assert b'"outcome":"unknown"' in line
    assert not audit._pending


def block_remotely(fixture: GatewayFixture, count: int, connection: bytes, token: str = "") -> list[str]:
    """Send blocking queries to dc2, and return the codes of those that were refused."""
    body = wrap_for_forwarding("dc2", Read(KvGet("a"), "stale", index=7, wait_ms=600_000))
    numbers = [
        fixture.server.enqueue(body, token=token, connection=connection, budget_ms=3_600_000) for _ in range(count)
    ]
    fixture.server.run()
    return [code for number in numbers for code in fixture.server.codes(number)]


def forgotten(child: FakeGateway) -> int:
    return sum(isinstance(message, g.Forget) for message in child.receive())


def test_remote_blocking_reads_leave_capacity_and_end_with_their_clients(
    fixture: GatewayFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway, "MAX_WAITING", 64)
    child = fixture.join_dc2()
    assert block_remotely(fixture, 20, b"greedy") == ["busy"] * 4
    assert block_remotely(fixture, 16, b"modest") == []
    child.receive()
    assert (
        fixture.server.codes(fixture.server.send(REMOTE_READ, connection=b"greedy")) == []
    )  # forwarded, since it does not block
    quick = expect(g.Forward, *child.receive())
    assert fixture.server.codes(fixture.server.send(Unsubscribe(0, quick.number), connection=b"unrelated")) == ["Ok"]
    assert forgotten(child) == 0
    fixture.server.inbox.lost.add(b"greedy")
    fixture.server.advance(3)
    assert forgotten(child) == 17
    assert block_remotely(fixture, 16, b"other") == []
    last = fixture.server._last_id
    fixture.server.send(Unsubscribe(0, last), connection=b"other")
    assert forgotten(child) == 1
    assert block_remotely(fixture, 2, b"other") == ["busy"]


def test_clients_without_a_token_leave_capacity_for_tokens_accepted_remotely(
    guarded: GatewayFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway, "MAX_WAITING", 64)
    child = guarded.join_dc2(token=ROOT)
    child.receive()
    guarded.server.send(REMOTE_READ, token="of dc2")
    forward = expect(g.Forward, *child.receive())
    child.send(g.Answer(forward.number, msgspec.Raw(b"\x01")))
    guarded.tick()
    assert [len(block_remotely(guarded, 8, b"%d" % number, f"guess {number}")) for number in range(4)] == [0, 0, 8, 8]
    assert block_remotely(guarded, 8, b"honest", "of dc2") == []
    child.receive()
    guarded.server.send(
        wrap_for_forwarding("dc2", ServersRequest()), token="guess 4"
    )  # this request's token is not checked
    forward = expect(g.Forward, *child.receive())
    child.send(g.Answer(forward.number, msgspec.Raw(b"\x01")))
    guarded.tick()
    assert len(block_remotely(guarded, 8, b"4", "guess 4")) == 8


def test_leader_records_the_current_servers_of_a_remote(fixture: GatewayFixture) -> None:
    child = fixture.join_dc2()
    fixture.tick(11)
    child.send(g.StatusReport((link_status(key="n" * 40),)))
    fixture.tick()
    fixture.tick(0.1)
    ((row, servers),) = fixture.server.node.machine.datacenters()
    assert (servers[0].public_key, row.token) == ("n" * 40, "its token")


def test_gateway_may_read_but_write_only_its_own_commands(fixture: GatewayFixture) -> None:
    child = fixture.join_dc2()
    child.receive()
    bodies = (
        Read(ListNodes()),
        write(RenewDatacenter("dc2", "c2", DC2.servers)),
        write(c.KvPut("a", b"")),
        DatacentersRequest(),
    )
    for number, body in enumerate(bodies):
        child.send(g.GatewayRequest(number, msgspec.Raw(msgspec.msgpack.encode(body))))
    fixture.tick()
    replies = {message.number: message.body for message in child.receive() if isinstance(message, g.GatewayReply)}
    assert [type(replies[number]) for number in range(4)] == [ReadResult, Written, Error, Error]


def test_local_token_is_authorized_locally_for_failover(guarded: GatewayFixture) -> None:
    child = guarded.join_dc2(token=ROOT)
    child.receive()
    body = wrap_for_forwarding("dc2", Read(ServiceHealth("web")), "web")
    assert guarded.server.codes(guarded.server.send(body, token=NOBODY)) == ["denied"]
    guarded.server.send(body, token=ROOT)
    assert expect(g.Forward, *child.receive()).service == "web"


def test_prepared_query_fails_over_with_its_own_token(guarded: GatewayFixture) -> None:
    query = PreparedQuery("web", "best", datacenters=("dc2",))
    stored = PutPreparedQuery(str(UUID(int=1)), query, secret_hash=hashed(ROOT))
    assert isinstance(guarded.server.request(write(stored), token=ROOT), Written)
    child = guarded.join_dc2(token=ROOT)
    child.receive()
    guarded.server.send(wrap_for_forwarding("dc2", Read(ServiceHealth("web")), "web", "best"), token=NOBODY)
    passed = expect(g.Forward, *child.receive())
    assert passed.choice is not None
    assert (passed.service, passed.choice.name) == ("web", "best")
    for other in (
        wrap_for_forwarding("dc2", Read(ServiceHealth("db")), "db", "best"),
        wrap_for_forwarding("dc2", REMOTE_READ, "web", "best"),
    ):
        assert guarded.server.codes(guarded.server.send(other, token=NOBODY)) == ["denied"]


def test_gateway_is_stopped_when_the_last_datacenter_is_left(fixture: GatewayFixture) -> None:
    child = fixture.join_dc2()
    assert isinstance(expect(Written, fixture.server.request(write(LeaveDatacenter("dc2")))).result, c.Done)
    fixture.tick()
    assert child.killed
    fixture.tick(100)
    assert len(fixture.children) == 1


def test_group_is_not_a_datacenter_and_its_id_is_learned(fixture: GatewayFixture) -> None:
    assert isinstance(fixture.server.request(write(AddGroup("metrics", "test", "s" * 64))), Written)
    fixture.tick()
    (child,) = fixture.children
    configured = expect(g.Configure, *child.receive())
    assert configured.joined[0].cluster_id == ""
    child.send(g.StatusReport((g.LinkStatus("metrics", True, 1000, 10, "", configured.joined[0].servers, "c9"),)))
    fixture.tick()
    fixture.tick()
    ((row, _),) = fixture.server.node.machine.datacenters()
    assert row.cluster_id == "c9"
    for groups, names in ((False, []), (True, ["metrics"])):
        datacenters = expect(Datacenters, fixture.server.request(DatacentersRequest(groups)))
        assert [remote.name for remote in datacenters.joined] == names
    metrics = fixture.gateway.metrics()
    assert [metrics[name] for name in ("datacenters_joined", "groups", "groups_cut")] == [0, 1, 0]
    child.send(g.StatusReport((g.LinkStatus("metrics", False, 0, 9000, "cut", configured.joined[0].servers, "c9"),)))
    fixture.tick()
    assert fixture.gateway.metrics()["groups_cut"] == 1
    fixture.tick(12)
    error = "its servers belong to another cluster now"
    child.send(g.StatusReport((g.LinkStatus("metrics", False, 1000, 10, error, configured.joined[0].servers, "c10"),)))
    fixture.tick()
    fixture.tick()
    ((row, _),) = fixture.server.node.machine.datacenters()
    assert row.cluster_id == "c10"


def test_servers_own_remote_request_gets_its_reply(fixture: GatewayFixture) -> None:
    child = fixture.join_dc2()
    child.receive()
    replies: list[object] = []
    waiter = Waiter(b"", 0, fixture.server.now + 5, then=replies.append)
    fixture.gateway.ask("t", REMOTE_READ, waiter, fixture.server.now)
    forward = expect(g.Forward, *child.receive())
    child.send(g.Answer(forward.number, msgspec.Raw(b"\x01")))
    fixture.tick()
    assert replies == [msgspec.Raw(b"\x01")]


def test_remote_addresses_and_keys_are_validated(fixture: GatewayFixture) -> None:
    for address, key in (("no address", "k" * 40), ("10.2.0.1:0", "k" * 40), ("10.2.0.1:8311", "\\" * 40)):
        servers = (ServerElsewhere(address, key),)
        for command in (msgspec.structs.replace(DC2, servers=servers), RenewDatacenter("dc2", "c2", servers)):
            assert expect(Error, fixture.server.request(write(command))).code == "invalid"


def test_token_of_another_cluster_is_not_confused_with_a_similar_one(fixture: GatewayFixture) -> None:
    offer = Offer("ABCDEF01")
    for command in (InviteDatacenter(bytes(32), 1 << 62, offer), msgspec.structs.replace(DC2, offer=offer)):
        assert "capital letters" in expect(Error, fixture.server.request(write(command))).text


def test_addresses_announced_by_a_datacenter_outlive_those_of_its_lost_link(fixture: GatewayFixture) -> None:
    child = fixture.join_dc2()
    child.send(g.StatusReport((link_status(up=False),)))
    fixture.tick()
    moved = (ServerElsewhere("10.2.0.99:8311", "k" * 40),)
    assert isinstance(fixture.server.request(write(RenewDatacenter("dc2", "c2", moved))), Written)
    fixture.tick(60)
    ((_, servers),) = fixture.server.node.machine.datacenters()
    assert servers == moved


def test_only_operators_see_why_a_datacenter_is_lost(guarded: GatewayFixture) -> None:
    guarded.join_dc2(up=False, token=ROOT)
    for token, error in ((ROOT, "cut"), (NOBODY, ""), ("", "")):
        datacenters = expect(Datacenters, guarded.server.request(DatacentersRequest(), token=token))
        assert [remote.fault for remote in datacenters.joined] == [error]


@pytest.mark.parametrize("is_revoked", [False, True])
def test_failover_is_authorized_again_when_its_answer_arrives(guarded: GatewayFixture, is_revoked: bool) -> None:
    def apply(command: c.Command) -> None:
        assert isinstance(expect(Written, guarded.server.request(write(command), token=ROOT)).result, c.Done)

    apply(c.AclPutPolicy("web", '{"service": {"web": "read"}, "node_prefix": {"": "read"}}'))
    apply(c.AclPutToken("stored", hashed("stored"), ("web",)))
    query = PreparedQuery("web", "best", datacenters=("dc2",))
    apply(PutPreparedQuery(str(UUID(int=1)), query, secret_hash=hashed("stored")))
    child = guarded.join_dc2(token=ROOT)
    child.receive()
    read = wrap_for_forwarding("dc2", Read(ServiceHealth("web"), index=4, wait_ms=5000), "web", "best")
    number = guarded.server.send(read, token=NOBODY, budget_ms=10_000)
    forward = expect(g.Forward, *child.receive())
    apply(c.AclPutPolicy("web", '{"service": {"web": "read"}}') if is_revoked else c.AclPutPolicy("other", "{}"))
    reply = msgspec.Raw(msgspec.msgpack.encode(ReadResult(5, KvPairs(()))))
    child.send(g.Answer(forward.number, reply))
    guarded.tick()
    assert (guarded.server.replies.to(number) == [reply]) != is_revoked
    assert not is_revoked or guarded.server.codes(number) == ["busy"]
