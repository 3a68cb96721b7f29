"""What a group knows of the first cluster's tokens: two servers on one host, and the pipe between them."""

from collections.abc import Callable, Iterator

import pytest

from coordd.messages import command as c
from coordd.messages.client import Read, ReadResult, Subscribe, Unsubscribe
from coordd.messages.datacenter import LeaveDatacenter
from coordd.messages.groups import AddGroup
from coordd.messages.keyspace import SetHistory
from coordd.messages.mirror import CopiedTo, ReadCopy
from coordd.messages.query import KvGet, KvList, ResolveToken, TokenRules
from coordd.server.rpc.delegated_acl import KEPT_SECONDS
from tests.unit.server.acl_setup import NOBODY, ROOT, USER, secured
from tests.unit.server.builders import expect, write
from tests.unit.server.rpc.group_harness import Host
from tests.unit.server.support import MakeServer, RequestHarness

PUT = write(c.KvPut("mine/a", b"1"))


@pytest.fixture
def make_host() -> Iterator[Callable[[RequestHarness, RequestHarness], Host]]:
    hosts: list[Host] = []

    def make(parent: RequestHarness, group: RequestHarness) -> Host:
        hosts.append(Host(parent, group))
        return hosts[-1]

    yield make
    for host in hosts:
        for pipe in (host.pipe, host.told.pipe):
            assert pipe is not None
            pipe.close()


@pytest.fixture
def host(make_host: Callable[[RequestHarness, RequestHarness], Host], make_server: MakeServer) -> Host:
    return make_host(secured(make_server), make_server(1))


def test_group_allows_what_the_root_cluster_allows(host: Host) -> None:
    assert host.code(PUT, USER) == "Written"
    assert host.code(write(c.KvPut("other/a", b"1")), USER) == "denied"
    for token in ("", "invented", NOBODY):
        assert host.code(PUT, token) == "denied"
        assert host.code(Read(KvGet("mine/a")), token) == "denied"
        assert host.code(Read(KvGet("mine/a"), "consistent"), token) == "denied"
    told = expect(ReadResult, *host.group.replies.to(host.ask(Read(ResolveToken()), USER)))
    assert isinstance(told.value, TokenRules)
    assert (told.value.accessor, told.value.enabled) == ("user", True)
    for command in (c.Register("n1", "10.0.0.1"), c.CreateSession("s", "n1"), c.AclBootstrap("a", bytes(32))):
        assert host.code(write(command), ROOT) == "moved"


def test_requests_wait_while_a_group_bootstraps(host: Host) -> None:
    assert host.code(write(LeaveDatacenter("main")), ROOT) == "Written"
    assert host.code(PUT, ROOT) == host.code(Read(KvGet("mine/a")), ROOT) == "busy"


def test_everything_is_allowed_until_access_control_is_enabled(
    make_host: Callable[[RequestHarness, RequestHarness], Host], make_server: MakeServer
) -> None:
    host = make_host(make_server(1), make_server(1))
    assert host.code(PUT, "invented") == "Written"
    host.parent.request(write(c.AclBootstrap("root", bytes(32))))
    host.answers = False
    host.advance(2 * KEPT_SECONDS)
    number = host.begin(PUT, "invented")
    host.advance(KEPT_SECONDS + 1)
    assert host.codes(number) == ["no-leader"], "nothing is allowed by memory"
    host.answers = True
    host.advance(1)
    assert host.code(PUT, "invented") == host.code(PUT) == "denied"


def test_a_deleted_token_ends_within_seconds_whatever_others_do(host: Host) -> None:
    assert host.code(PUT, USER) == "Written"
    host.parent.request(write(c.AclDeleteToken("user")), token=ROOT)
    for number in range(100):
        host.begin(Read(KvList("mine/"), index=99, wait_ms=60_000), f"invented {number}", b"stranger")
    for _ in range(round(KEPT_SECONDS)):
        host.advance(1)
        last = host.code(PUT, USER)
    assert last == "denied"


def test_unauthenticated_clients_take_no_capacity_from_others(host: Host) -> None:
    host.told._quota.maximum = 64 * 1024
    host.answers = False
    strange = [host.begin(PUT, f"invented {number}", b"stranger") for number in range(100)]
    assert [code for number in strange for code in host.codes(number)] == ["busy"] * 96
    host.answers = True
    assert host.code(PUT, USER) == "Written"
    assert {code for number in strange for code in host.codes(number)} == {"busy", "denied"}


def test_connections_take_turns(host: Host) -> None:
    host.answers = False
    for number in range(200):
        host.begin(PUT, f"invented {number}", b"stranger")
    host.begin(PUT, USER)
    host.answers = True
    host.run()
    assert host.asked.index(USER) <= 65


def test_new_permission_applies_at_once(host: Host) -> None:
    """What was told of the token is from before."""
    more = write(c.KvPut("more/a", b"1"))
    assert host.code(more, USER) == "denied"
    rules = '{"key_prefix": {"mine/": "write", "more/": "write"}}'
    host.parent.request(write(c.AclPutPolicy("some", rules)), token=ROOT)
    assert host.code(more, USER) == "Written"
    assert host.code(Read(KvGet("more/a"), "consistent"), USER) == "ReadResult"


def test_a_token_in_use_is_asked_for_now_and_then(host: Host) -> None:
    for _ in range(60):
        host.advance(0.1)
        assert host.code(PUT, USER) == "Written"
    assert 2 <= host.asked.count(USER) <= 4
    assert not host.told.is_silent


def test_a_subscription_is_shown_nothing_before_its_token_is_known(host: Host) -> None:
    host.answers = False
    number = host.begin(Subscribe(1, KvGet("mine/a")), USER)
    assert host.codes(number) == []
    host.answers = True
    host.run()
    assert host.codes(number) == ["View"]
    host.advance(3 * KEPT_SECONDS)  # nobody has used the token since
    assert host.code(PUT, ROOT) == "Written"
    host.advance(0.2)
    assert host.codes(number) == ["View", "View"]
    host.parent.request(write(c.AclDeleteToken("user")), token=ROOT)
    host.advance(2 * KEPT_SECONDS)
    assert host.code(write(c.KvPut("mine/a", b"2")), ROOT) == "Written"
    host.advance(0.2)
    assert host.codes(number) == ["View", "View", "denied"]


def test_unsubscribe_does_not_overtake_its_subscribe(host: Host) -> None:
    host.answers = False
    host.begin(Subscribe(1, KvGet("mine/a")), USER)
    ended = host.begin(Unsubscribe(1), USER)
    host.answers = True
    host.run()
    assert host.codes(ended) == ["Ok"]
    assert len(host.group.clients.watches) == 0


def test_waiter_is_notified_if_permissions_cannot_be_determined(host: Host) -> None:
    assert host.code(PUT, USER) == "Written"
    index = host.group.node.machine.applied
    reads = [host.begin(Read(KvGet("mine/a"), index=index, wait_ms=20_000), USER, b"r") for _ in range(2)]
    watch = host.begin(Subscribe(1, KvGet("mine/a")), USER)
    assert [host.codes(one) for one in (*reads, watch)] == [[], [], ["View"]]
    host.answers = False
    host.advance(30)
    assert [host.codes(one) for one in (*reads, watch)] == [["no-leader"], ["no-leader"], ["View"]]


def test_group_secret_only_allows_mirroring_keys(host: Host) -> None:
    host.parent.request(write(AddGroup("metrics", "dc1", "")), token=ROOT)
    (row,) = host.parent.node.machine.groups()
    assert host.code(write(SetHistory(first_use=True)), ROOT) == "Written"
    assert host.code(PUT, row.secret) == "denied"
    assert host.code(Read(ReadCopy("mine/", CopiedTo())), row.secret) == "ReadResult"
