"""The server's side of the gateway: a process only if it is needed, requests that pass, and what happens when it is lost."""

from collections.abc import Iterator
from uuid import UUID

import msgspec
import pytest

from coordd.messages import command as c
from coordd.messages import gateway as g
from coordd.messages.client import Error, Read, ReadResult, ServersRequest, Unsubscribe, Written
from coordd.messages.codec import wrap_for_forwarding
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
from coordd.server.rpc.replies import Waiter
from tests.unit.server.acl_setup import NOBODY, ROOT, hashed, secured
from tests.unit.server.builders import expect, write
from tests.unit.server.gateway_harness import DC2, Child, Stage, line, staged
from tests.unit.server.support import MakeServer

ASKED = wrap_for_forwarding("dc2", Read(KvGet("a")))


@pytest.fixture
def stage(make_server: MakeServer) -> Iterator[Stage]:
    yield from staged(make_server(1))


@pytest.fixture
def guarded(make_server: MakeServer) -> Iterator[Stage]:
    """One with access control."""
    yield from staged(secured(lambda: make_server(1)))


def test_a_cluster_alone_has_no_process(stage: Stage) -> None:
    for _ in range(3):
        stage.tick(10)
    assert stage.children == []
    assert stage.code(stage.server.send(ASKED)) == ["no-path"]


def test_a_request_passes_with_the_token_of_its_caller_and_comes_back_as_it_is(stage: Stage) -> None:
    child = stage.joined()
    (configured,) = child.heard()
    assert configured == g.Configure((g.Joined("dc2", "c2", DC2.servers, "its token"),), leads=True)
    number = stage.server.send(ASKED, token="caller's", budget_ms=10_000)
    asked = expect(g.Forward, *child.heard())
    assert (asked.datacenter, asked.token, asked.body) == ("dc2", "caller's", ASKED.body)
    assert 9_000 <= asked.budget_ms < 10_000
    reply = msgspec.Raw(msgspec.msgpack.encode(ReadResult(5, KvPairs(()))))
    child.say(g.Answer(asked.number, reply))
    child.say(g.Answer(asked.number, reply))  # a second one is nobody's
    stage.tick()
    assert stage.server.replies.to(number) == [reply]


def test_what_finds_no_path_is_counted(stage: Stage) -> None:
    child = stage.joined(up=False)
    child.heard()
    number = stage.server.send(ASKED)  # the gateway may have a copy of the answer
    asked = expect(g.Forward, *child.heard())
    child.say(g.Failed(asked.number, Error("no-path", "No path to datacenter")))
    stage.tick()
    assert stage.code(number) == ["no-path"]
    assert stage.code(stage.server.send(wrap_for_forwarding("dc3", Read(KvGet("a"))))) == ["no-path"]
    assert child.heard() == []
    shown = expect(Datacenters, stage.server.request(DatacentersRequest()))
    assert (shown.name, [(one.name, one.up, one.refused, one.fault) for one in shown.joined]) == (
        "test",
        [("dc2", False, 1, "cut")],
    )
    metrics = stage.gateway.metrics()
    assert (metrics["datacenters_joined"], metrics["datacenters_cut"], metrics["datacenter_refused"]) == (1, 1, 1)


def test_connecting_link_is_not_reported_as_lost(stage: Stage) -> None:
    assert isinstance(stage.server.request(write(DC2)), Written)
    stage.tick()
    for told in (g.LinkStatus("dc2", False, 0, -1, "", ()), line(), line(up=False)):
        stage.children[-1].say(g.StatusReport((told,)))
        stage.tick()
    assert stage.logged == ["datacenter reached", "datacenter lost"]


def test_exited_process_is_restarted_with_backoff(stage: Stage) -> None:
    child = stage.joined()
    number = stage.server.send(ASKED, budget_ms=60_000)
    child.pipe.close()
    stage.tick()
    assert stage.code(number) == ["outcome-unknown"]
    assert stage.code(stage.server.send(ASKED)) == ["no-path"]
    assert child.killed
    stage.tick(0.5)
    assert len(stage.children) == 1
    stage.tick(1)
    assert len(stage.children) == 2
    stage.children[1].status = 1
    stage.tick()
    stage.tick(1.5)
    assert len(stage.children) == 2
    stage.tick(1)
    assert len(stage.children) == 3
    assert stage.watched == [True, False, True, False, True]


def test_a_process_that_hangs_or_talks_nonsense_is_replaced(stage: Stage) -> None:
    hanging = stage.joined()
    stage.tick(16)
    assert hanging.killed
    stage.tick(2)
    stage.children[1].pipe.send(b"\xc1")
    stage.tick()
    assert stage.children[1].killed


def test_requests_end_with_their_time(stage: Stage) -> None:
    child = stage.joined()
    number = stage.server.send(ASKED, budget_ms=2_000)
    stage.tick(3)
    assert stage.code(number) == ["outcome-unknown"]
    assert not child.killed
    assert isinstance(child.heard()[-1], g.Forget)


def waits(stage: Stage, count: int, connection: bytes, token: str = "") -> list[str]:
    """Reads that wait in dc2 for a change. How those end that did not pass."""
    asked = wrap_for_forwarding("dc2", Read(KvGet("a"), "stale", index=7, wait_ms=600_000))
    numbers = [
        stage.server.enqueue(asked, token=token, connection=connection, budget_ms=3_600_000) for _ in range(count)
    ]
    stage.server.run()
    return [code for number in numbers for code in stage.code(number)]


def forgotten(child: Child) -> int:
    return sum(isinstance(one, g.Forget) for one in child.heard())


def test_remote_blocking_reads_leave_capacity_and_end_with_their_clients(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway, "MAX_WAITING", 64)
    child = stage.joined()
    assert waits(stage, 20, b"greedy") == ["busy"] * 4
    assert waits(stage, 16, b"modest") == []
    child.heard()
    assert stage.code(stage.server.send(ASKED, connection=b"greedy")) == []  # it passes, and is no wait
    quick = expect(g.Forward, *child.heard())
    assert stage.code(stage.server.send(Unsubscribe(0, quick.number), connection=b"stranger")) == ["Ok"]
    assert forgotten(child) == 0
    stage.server.inbox.lost.add(b"greedy")
    stage.server.advance(3)
    assert forgotten(child) == 17
    assert waits(stage, 16, b"other") == []
    last = stage.server._last_id
    stage.server.send(Unsubscribe(0, last), connection=b"other")
    assert forgotten(child) == 1
    assert waits(stage, 2, b"other") == ["busy"]


def test_clients_without_a_token_leave_capacity_for_tokens_accepted_remotely(
    guarded: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway, "MAX_WAITING", 64)
    child = guarded.joined(token=ROOT)
    child.heard()
    guarded.server.send(ASKED, token="of dc2")
    asked = expect(g.Forward, *child.heard())
    child.say(g.Answer(asked.number, msgspec.Raw(b"\x01")))
    guarded.tick()
    assert [len(waits(guarded, 8, b"%d" % number, f"guess {number}")) for number in range(4)] == [0, 0, 8, 8]
    assert waits(guarded, 8, b"honest", "of dc2") == []
    child.heard()
    guarded.server.send(wrap_for_forwarding("dc2", ServersRequest()), token="guess 4")  # whose token is not looked at
    asked = expect(g.Forward, *child.heard())
    child.say(g.Answer(asked.number, msgspec.Raw(b"\x01")))
    guarded.tick()
    assert len(waits(guarded, 8, b"4", "guess 4")) == 8


def test_the_leader_keeps_the_present_servers_of_the_other_side(stage: Stage) -> None:
    child = stage.joined()
    stage.tick(11)
    child.say(g.StatusReport((line(key="n" * 40),)))
    stage.tick()
    stage.tick(0.1)
    ((row, servers),) = stage.server.node.machine.datacenters()
    assert (servers[0].public_key, row.token) == ("n" * 40, "its token")


def test_the_gateway_reads_here_and_writes_only_what_is_meant_for_it(stage: Stage) -> None:
    child = stage.joined()
    child.heard()
    bodies = (
        Read(ListNodes()),
        write(RenewDatacenter("dc2", "c2", DC2.servers)),
        write(c.KvPut("a", b"")),
        DatacentersRequest(),
    )
    for number, body in enumerate(bodies):
        child.say(g.GatewayRequest(number, msgspec.Raw(msgspec.msgpack.encode(body))))
    stage.tick()
    answers = {one.number: one.body for one in child.heard() if isinstance(one, g.GatewayReply)}
    assert [type(answers[number]) for number in range(4)] == [ReadResult, Written, Error, Error]


def test_local_token_is_authorized_locally_for_failover(guarded: Stage) -> None:
    child = guarded.joined(token=ROOT)
    child.heard()
    asked = wrap_for_forwarding("dc2", Read(ServiceHealth("web")), "web")
    assert guarded.code(guarded.server.send(asked, token=NOBODY)) == ["denied"]
    guarded.server.send(asked, token=ROOT)
    assert expect(g.Forward, *child.heard()).service == "web"


def test_a_prepared_query_fails_over_with_its_own_token(guarded: Stage) -> None:
    query = PreparedQuery("web", "best", datacenters=("dc2",))
    stored = PutPreparedQuery(str(UUID(int=1)), query, secret_hash=hashed(ROOT))
    assert isinstance(guarded.server.request(write(stored), token=ROOT), Written)
    child = guarded.joined(token=ROOT)
    child.heard()
    guarded.server.send(wrap_for_forwarding("dc2", Read(ServiceHealth("web")), "web", "best"), token=NOBODY)
    passed = expect(g.Forward, *child.heard())
    assert passed.choice is not None
    assert (passed.service, passed.choice.name) == ("web", "best")
    for other in (
        wrap_for_forwarding("dc2", Read(ServiceHealth("db")), "db", "best"),
        wrap_for_forwarding("dc2", ASKED, "web", "best"),
    ):
        assert guarded.code(guarded.server.send(other, token=NOBODY)) == ["denied"]


def test_the_process_ends_when_the_last_datacenter_is_left(stage: Stage) -> None:
    child = stage.joined()
    assert isinstance(expect(Written, stage.server.request(write(LeaveDatacenter("dc2")))).result, c.Done)
    stage.tick()
    assert child.killed
    stage.tick(100)
    assert len(stage.children) == 1


def test_group_is_not_a_datacenter_and_its_id_is_learned(stage: Stage) -> None:
    assert isinstance(stage.server.request(write(AddGroup("metrics", "test", "s" * 64))), Written)
    stage.tick()
    (child,) = stage.children
    configured = expect(g.Configure, *child.heard())
    assert configured.joined[0].cluster_id == ""
    child.say(g.StatusReport((g.LinkStatus("metrics", True, 1000, 10, "", configured.joined[0].servers, "c9"),)))
    stage.tick()
    stage.tick()
    ((row, _),) = stage.server.node.machine.datacenters()
    assert row.cluster_id == "c9"
    for groups, names in ((False, []), (True, ["metrics"])):
        shown = expect(Datacenters, stage.server.request(DatacentersRequest(groups)))
        assert [one.name for one in shown.joined] == names
    metrics = stage.gateway.metrics()
    assert [metrics[name] for name in ("datacenters_joined", "groups", "groups_cut")] == [0, 1, 0]
    child.say(g.StatusReport((g.LinkStatus("metrics", False, 0, 9000, "cut", configured.joined[0].servers, "c9"),)))
    stage.tick()
    assert stage.gateway.metrics()["groups_cut"] == 1
    stage.tick(12)
    fault = "its servers belong to another cluster now"
    child.say(g.StatusReport((g.LinkStatus("metrics", False, 1000, 10, fault, configured.joined[0].servers, "c10"),)))
    stage.tick()
    stage.tick()
    ((row, _),) = stage.server.node.machine.datacenters()
    assert row.cluster_id == "c10"


def test_what_the_server_itself_asks_comes_back_to_it(stage: Stage) -> None:
    child = stage.joined()
    child.heard()
    answers: list[object] = []
    waiter = Waiter(b"", 0, stage.server.now + 5, then=answers.append)
    stage.gateway.ask("t", ASKED, waiter, stage.server.now)
    asked = expect(g.Forward, *child.heard())
    child.say(g.Answer(asked.number, msgspec.Raw(b"\x01")))
    stage.tick()
    assert answers == [msgspec.Raw(b"\x01")]


def test_what_another_cluster_says_of_its_servers_is_checked_as_files_are(stage: Stage) -> None:
    for address, key in (("no address", "k" * 40), ("10.2.0.1:0", "k" * 40), ("10.2.0.1:8311", "\\" * 40)):
        servers = (ServerElsewhere(address, key),)
        for said in (msgspec.structs.replace(DC2, servers=servers), RenewDatacenter("dc2", "c2", servers)):
            assert expect(Error, stage.server.request(write(said))).code == "invalid"


def test_token_of_another_cluster_is_not_confused_with_a_similar_one(stage: Stage) -> None:
    offer = Offer("ABCDEF01")
    for said in (InviteDatacenter(bytes(32), 1 << 62, offer), msgspec.structs.replace(DC2, offer=offer)):
        assert "capital letters" in expect(Error, stage.server.request(write(said))).text


def test_addresses_announced_by_a_datacenter_outlive_those_of_its_lost_link(stage: Stage) -> None:
    child = stage.joined()
    child.say(g.StatusReport((line(up=False),)))
    stage.tick()
    moved = (ServerElsewhere("10.2.0.99:8311", "k" * 40),)
    assert isinstance(stage.server.request(write(RenewDatacenter("dc2", "c2", moved))), Written)
    stage.tick(60)
    ((_, servers),) = stage.server.node.machine.datacenters()
    assert servers == moved


def test_only_operators_see_why_a_datacenter_is_lost(guarded: Stage) -> None:
    guarded.joined(up=False, token=ROOT)
    for token, fault in ((ROOT, "cut"), (NOBODY, ""), ("", "")):
        found = expect(Datacenters, guarded.server.request(DatacentersRequest(), token=token))
        assert [one.fault for one in found.joined] == [fault]
