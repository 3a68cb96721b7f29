"""The operator's requests: each is answered once, and says what became of it."""

from typing import Any

import msgspec
import pytest

from coordd.errors import ConfigError
from coordd.messages.acl import AclEnrol
from coordd.messages.archive import RestoreRows
from coordd.messages.client import (
    AddServerRequest,
    BootstrapRequest,
    ClusterHealth,
    Error,
    HealthRequest,
    Info,
    InfoRequest,
    LogRequest,
    LogTail,
    MoveServerRequest,
    RemoveServersRequest,
    Servers,
    ServersRequest,
    TransferRequest,
)
from coordd.messages.command import AclPutToken, AgentRun, KvPut, Register
from coordd.messages.entry import CommandHeader, encode_command
from coordd.messages.event import FireEvent
from coordd.messages.peer import AppendEntries, Heartbeat, TimeoutNow
from coordd.server.requests.log_text import log_record
from coordd.storage.writer import ReadLog
from coordd.types import LogSlice, ServerId, server_name
from tests.unit.server.builders import expect, hello, key, put, sid, write
from tests.unit.server.support import (
    MakeServer,
    RequestHarness,
    code,
    member,
    request_and_wait,
    run_until,
    text,
    upgrade,
)

FOUR = sid("s4")


def adding(name: str = "s4", **given: Any) -> AddServerRequest:
    fields: dict[str, Any] = {"raft_address": f"10.0.0.{name[1:]}:8310", "client_address": f"10.0.0.{name[1:]}:8311"}
    return AddServerRequest(name, **{**fields, "public_key": key(name), **given})


def names(server: RequestHarness) -> list[str]:
    body = expect(Servers, server.request(ServersRequest()))
    return [peer.id.partition("#")[0] for peer in body.servers]


# --- founding ---------------------------------------------------------------------------------------------------------


def test_bootstrap_waits_for_the_others_and_names_the_missing_servers(make_server: MakeServer) -> None:
    server = make_server(bootstrapped=False)
    server.operator.awaited = lambda: ["s2", "s3"]
    number = server.send(BootstrapRequest(), budget_ms=1_000)
    assert server.operator.bootstrap_asked
    server.advance(1.1)
    (body,) = server.replies.to(number)
    assert code(body) == "outcome-unknown"
    assert "s2, s3" in text(body)


def test_all_callers_are_answered_when_bootstrap_ends(make_server: MakeServer) -> None:
    server = make_server(bootstrapped=False)
    first, second = server.send(BootstrapRequest()), server.send(BootstrapRequest())
    server.operator.bootstrapped()
    assert not server.operator.bootstrap_asked
    assert [code(body) for number in (first, second) for body in server.replies.to(number)] == ["Ok", "Ok"]


def test_second_bootstrap_is_refused(make_server: MakeServer) -> None:
    assert code(make_server().request(BootstrapRequest())) == "conflict"


def test_server_configured_to_join_does_not_bootstrap(make_server: MakeServer) -> None:
    server = make_server(bootstrapped=False)
    server.roster._listed = {}
    assert "[join]" in text(server.request(BootstrapRequest()))


def test_server_list_before_bootstrap_comes_from_the_file(make_server: MakeServer) -> None:
    server = make_server(bootstrapped=False)
    assert names(server) == ["s1", "s2", "s3"]
    server.roster.vouch([member(sid("s7"))], 9)  # of use to clients of a server that waits to join
    assert names(server) == ["s7"]


def greet(server: RequestHarness) -> None:
    """The new server says hello, as `Handshake.heard` takes it."""
    server.roster.greeted(FOUR, key("s4"))
    server.levels.heard(key("s4"), msgspec.structs.replace(hello(FOUR), level=server.node.machine.feature_level))


# --- adding -----------------------------------------------------------------------------------------------------------


def test_a_server_is_added_after_its_hello_and_when_it_is_committed(server: RequestHarness) -> None:
    number = server.send(adding())
    server.advance(0.5)
    assert server.replies.to(number) == []
    assert server.roster.is_expected(key("s4"))
    server.peers_respond = False
    greet(server)
    server.clients.tick(server.now)
    server.run()
    assert server.node.configuration is not None
    assert server.node.configuration.member(FOUR) is not None  # appended, not committed
    server.clients.tick(server.now)
    assert server.replies.to(number) == []
    server.peers_respond = True
    run_until(server, lambda: bool(server.replies.to(number)))
    (body,) = server.replies.to(number)
    assert text(body) == f"{FOUR} is a learner and becomes a voter when caught up"
    assert not server.roster.is_expected(key("s4"))


def test_a_standby_is_added_at_feature_level_2_and_takes_the_place_of_a_dead_voter(server: RequestHarness) -> None:
    two, three = server.peers
    assert "a standby needs feature level 2" in text(server.request(adding(standby=True, learner=True)))
    for peer in (two, three, FOUR):
        said = msgspec.structs.replace(hello(peer), level=2)
        server.levels.heard(key(said.name), said)
    run_until(server, lambda: server.node.machine.feature_level >= 2)
    assert "s3 votes" in text(server.request(adding(standby=True, learner=True, replaces="s3")))
    number = server.send(adding(standby=True, learner=True))
    greet(server)
    run_until(server, lambda: bool(server.replies.to(number)))
    assert text(server.replies.to(number)[0]) == f"{FOUR} stands by"
    info = expect(Info, server.request(InfoRequest()))
    assert [peer.role for peer in info.peers] == ["leader", "voter", "voter", "standby"]
    server.advance(11)
    server.links.unreachable = {three}

    def voters() -> tuple[ServerId, ...]:
        assert server.node.configuration is not None
        return server.node.configuration.voters

    server.advance(8)
    health = expect(ClusterHealth, server.request(HealthRequest()))
    assert "a standby takes its place after 10 s" in health.advice[0]
    assert voters() == (server.me, two, three)
    run_until(server, lambda: voters() == (server.me, two, FOUR))


def test_server_that_sends_no_hello_is_not_added_and_no_longer_expected(server: RequestHarness) -> None:
    number = server.send(adding(), budget_ms=1_000)
    server.advance(1.1)
    (body,) = server.replies.to(number)
    assert code(body) == "conflict"  # no word that makes clients try again
    assert "10.0.0.4:8310" in text(body)
    assert not server.roster.is_expected(key("s4"))
    assert names(server) == ["s1", "s2", "s3"]


def test_hello_of_an_earlier_incarnation_adds_no_server(server: RequestHarness) -> None:
    server.roster.greeted(FOUR, key("s4"))
    number = server.send(adding(), budget_ms=1_000)
    server.advance(1.1)
    assert [code(body) for body in server.replies.to(number)] == ["conflict"]


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ({"name": "s#4"}, "name"),
        ({"name": ""}, "name"),
        ({"raft_address": "a host:8310"}, "Raft address"),
        ({"raft_address": "10.0.0.4"}, "Raft address"),
        ({"client_address": "10.0.0.4:0"}, "client address"),
        ({"public_key": "short"}, "public key"),
        ({"public_key": "#" * 40}, "public key"),  # of the right letters, but no number of 32 bits
        ({"public_key": "é" * 40}, "public key"),
    ],
)
def test_what_no_server_could_use_is_refused_before_anyone_is_let_in(
    server: RequestHarness, given: dict[str, str], named: str
) -> None:
    body = server.request(adding(**{"name": "s4", **given}))
    assert code(body) == "invalid"
    assert named in text(body)
    assert server.links.followed == 0


def test_a_name_or_key_that_is_in_use_is_not_added_again(server: RequestHarness) -> None:
    assert "--replaces" in text(server.request(adding("s2")))
    body = server.request(adding("s4", public_key=key("s2")))
    assert code(body) == "conflict"
    assert "s2" in text(body)


def test_the_same_server_is_not_added_twice_at_once(server: RequestHarness) -> None:
    first = server.send(adding())
    assert code(server.request(adding())) == "busy"
    greet(server)
    run_until(server, lambda: bool(server.replies.to(first)))
    assert code(server.replies.to(first)[0]) == "Ok"


def test_leadership_lost_before_the_hello_had_no_effect(server: RequestHarness) -> None:
    number = server.send(adding())
    server.depose()
    server.run()
    server.clients.tick(server.now)
    body = expect(Error, *server.replies.to(number))
    assert (body.code, body.hint) == ("not-leader", "10.0.0.2:8311")
    assert not server.roster.is_expected(key("s4"))


def test_leadership_lost_after_the_proposal_is_unknown_whatever_takes_its_place(server: RequestHarness) -> None:
    number = server.send(adding())
    last = server.node.raft.replica.log.last
    server.peers_respond = False
    greet(server)
    server.clients.tick(server.now)
    server.run()
    term = server.node.raft.replica.term + 1
    entries = LogSlice(last + 1, [put("a"), put("b")], ((last + 1, term),))
    before = server.node.raft.replica.log.term(last) or 0
    server.node.receive(AppendEntries(term, server.peers[0], server.me, 1, last, before, last + 2, entries), server.now)
    server.run()
    server.clients.tick(server.now)
    assert server.node.machine.applied == last + 2
    (body,) = server.replies.to(number)
    assert code(body) == "outcome-unknown"


# --- removing, handing over -------------------------------------------------------------------------------------------


def test_a_server_is_removed_when_it_is_out(server: RequestHarness) -> None:
    assert code(request_and_wait(server, RemoveServersRequest(("s3",)))) == "Ok"
    assert names(server) == ["s1", "s2"]


def test_several_servers_are_removed_in_one_change(server: RequestHarness) -> None:
    before = server.node.raft.replica.log.last
    assert code(request_and_wait(server, RemoveServersRequest(("s3", "s2")))) == "Ok"
    assert names(server) == ["s1"]
    assert server.node.raft.replica.configuration_index == before + 2


def test_unfinished_removal_reports_that_it_continues(server: RequestHarness) -> None:
    server.peers_respond = False
    number = server.send(RemoveServersRequest(("s3",)), budget_ms=200)
    server.advance(0.25)
    assert [code(body) for body in server.replies.to(number)] == ["outcome-unknown"]


def test_unknown_server_is_not_removed(server: RequestHarness) -> None:
    body = server.request(RemoveServersRequest(("s3", "s9")))
    assert code(body) == "not-found"
    assert "s9" in text(body)
    assert names(server) == ["s1", "s2", "s3"]


# --- moving -----------------------------------------------------------------------------------------------------------


def addresses(server: RequestHarness, name: str) -> tuple[str, str]:
    assert server.node.configuration is not None
    (found,) = (m for m in server.node.configuration.members if m.name == name)
    return found.raft_address, found.client_address


def test_rule_78_a_server_moves_when_that_is_committed(server: RequestHarness) -> None:
    server.peers_respond = False
    number = server.send(MoveServerRequest("s3", "10.9.9.3:1", "10.9.9.3:2"))
    server.clients.tick(server.now)
    assert server.replies.to(number) == []
    server.peers_respond = True
    run_until(server, lambda: bool(server.replies.to(number)))
    (body,) = server.replies.to(number)
    assert "is at 10.9.9.3:1 and 10.9.9.3:2" in text(body)
    assert addresses(server, "s3") == ("10.9.9.3:1", "10.9.9.3:2")
    listed = expect(Servers, server.request(ServersRequest()))
    assert [s.raft_address for s in listed.servers] == ["10.0.0.1:8310", "10.0.0.2:8310", "10.9.9.3:1"]


def test_what_is_left_out_of_a_move_stays(server: RequestHarness) -> None:
    request_and_wait(server, MoveServerRequest("s2", client_address="10.9.9.2:2"))
    assert addresses(server, "s2") == ("10.0.0.2:8310", "10.9.9.2:2")


@pytest.mark.parametrize(
    ("body", "expected", "words"),
    [
        (MoveServerRequest("s9", "10.9.9.9:1"), "not-found", "s9"),
        (MoveServerRequest("s2", "a host:1"), "invalid", "Raft address"),
        (MoveServerRequest("s2", client_address="10.0.0.2"), "invalid", "client address"),
        (MoveServerRequest("s2", "10.0.0.3:8310"), "conflict", "server s3 has one of these"),
    ],
)
def test_a_move_that_makes_no_sense_is_refused(server: RequestHarness, body: Any, expected: str, words: str) -> None:
    answer = server.request(body)
    assert code(answer) == expected
    assert words in text(answer)
    assert addresses(server, "s2") == ("10.0.0.2:8310", "10.0.0.2:8311")


def resolve(server: RequestHarness, known: dict[str, str]) -> None:
    """What names mean from now on."""

    def look_up(address: str) -> tuple[str, ...]:
        host, _, port = address.partition(":")
        if host not in known:
            raise ConfigError(f"the name {host} can't be resolved")
        return (f"{known[host]}:{port}",)

    server.resolver._look_up = look_up


def test_a_name_gets_into_the_configuration_when_all_servers_can_resolve_it(server: RequestHarness) -> None:
    resolve(server, {"s2": "10.9.9.2", "s4": "10.9.9.4"})
    move = MoveServerRequest("s2", "s2:1", "s2:2")
    for request in (move, adding(raft_address="s4:1")):
        assert f"the name in {request.raft_address} needs feature level 7" in text(server.request(request))
    upgrade(server)

    assert "the name nowhere can't be resolved; nothing" in text(server.request(MoveServerRequest("s2", "nowhere:1")))
    request_and_wait(server, move)
    assert addresses(server, "s2") == ("s2:1", "s2:2")
    listed = expect(Servers, server.request(ServersRequest()))
    assert [(s.raft_address, s.client_address) for s in listed.servers][1] == ("10.9.9.2:1", "10.9.9.2:2")
    assert expect(ClusterHealth, server.request(HealthRequest())).servers[1].raft_address == "10.9.9.2:1"


def test_where_a_name_is_gone_clients_get_the_address_at_which_the_server_is_heard(server: RequestHarness) -> None:
    resolve(server, {"s2": "10.9.9.2"})
    upgrade(server)
    request_and_wait(server, MoveServerRequest("s2", client_address="s2:2"))
    resolve(server, {})
    server.resolver._names.clear()  # as after a restart

    def told() -> str:
        return expect(Servers, server.request(ServersRequest())).servers[1].client_address

    assert told() == "s2:2", "nobody has heard it yet"
    server.links.address_of = lambda member, now: member.raft_address
    assert told() == "10.0.0.2:2"
    health = expect(ClusterHealth, server.request(HealthRequest()))
    assert "s2: the name s2 can't be resolved; clients are told 10.0.0.2:2" in health.advice


def test_leader_records_the_new_address_of_a_moved_server(server: RequestHarness) -> None:
    for peer in server.peers:
        server.levels.heard(key(server_name(peer)), hello(peer))
    server.links.address_of = lambda member, now: "10.9.9.3:8310" if member.name == "s3" else member.raft_address
    run_until(server, lambda: addresses(server, "s3") == ("10.9.9.3:8310", "10.9.9.3:8311"))
    assert addresses(server, "s2") == ("10.0.0.2:8310", "10.0.0.2:8311")


def test_the_leader_is_where_the_others_reach_it(server: RequestHarness) -> None:
    """In virtual machines all servers may have taken the same address, that of a network which leads nowhere."""
    upgrade(server)
    assert sorted(server.levels.to_ask()) == [key("s2"), key("s3")]
    for name, place in (("s2", "127.0.0.1:8310"), ("s3", "10.9.9.1:8310")):
        said = hello(next(one for one in server.peers if server_name(one) == name))
        server.levels.heard(key(name), msgspec.structs.replace(said, reached_at=place))
    assert server.levels.to_ask() == []
    run_until(server, lambda: addresses(server, "s1") == ("10.9.9.1:8310", "10.9.9.1:8311"))


@pytest.mark.parametrize("odd", ["nonsense", "10.9.9.2", "10.9.9.2:0", "host:8310", "::1:8310"])
def test_hello_without_a_numeric_address_neither_moves_a_server_nor_crashes_the_leader(
    server: RequestHarness, odd: str
) -> None:
    upgrade(server)
    for peer, place in zip(server.peers, (odd, "10.9.9.1:8310"), strict=True):
        server.levels.heard(key(server_name(peer)), msgspec.structs.replace(hello(peer), reached_at=place))
    run_until(server, lambda: addresses(server, "s1") == ("10.9.9.1:8310", "10.9.9.1:8311"))


@pytest.mark.parametrize("body", [MoveServerRequest("s2", "10.9.9.2:1"), RemoveServersRequest(("s2",))])
def test_a_change_whose_leader_is_lost_is_unknown(server: RequestHarness, body: Any) -> None:
    server.peers_respond = False
    number = server.send(body)
    server.depose()
    server.clients.tick(server.now)
    assert [code(body) for body in server.replies.to(number)] == ["outcome-unknown"]


def test_leadership_is_handed_over_and_the_new_leader_named(server: RequestHarness) -> None:
    number = server.send(TransferRequest("s2"))
    assert [m for m in server.links.sent if isinstance(m, TimeoutNow)] or server.replies.to(number) == []
    server.node.receive(Heartbeat(server.node.raft.replica.term + 1, server.peers[0], server.me, 1, 0, 1), server.now)
    server.run()
    server.clients.tick(server.now)
    (body,) = server.replies.to(number)
    assert text(body) == f"{server.peers[0]} leads now"


def test_leadership_that_was_lost_to_another_server_was_not_handed_over(server: RequestHarness) -> None:
    number = server.send(TransferRequest("s3"))
    server.node.receive(Heartbeat(server.node.raft.replica.term + 1, server.peers[0], server.me, 1, 0, 1), server.now)
    server.run()
    server.clients.tick(server.now)
    (body,) = server.replies.to(number)
    assert (code(body), f"{server.peers[0]} leads now" in text(body)) == ("conflict", True)


def test_a_transfer_that_fails_says_so(server: RequestHarness) -> None:
    body = request_and_wait(server, TransferRequest("s2"))
    assert code(body) == "busy"
    assert "still the leader" in text(body)


@pytest.mark.parametrize(("silence", "expected"), [(1.0, "busy"), (60.0, "conflict")])
def test_transfer_to_a_silent_server_is_refused_without_pausing_writes(
    server: RequestHarness, silence: float, expected: str
) -> None:
    """Clients retry after `busy`, so only a short silence may give it."""
    leading = server.node.raft.replica.leading
    assert leading is not None
    leading.peers[server.peers[0]].contact = server.now - silence
    server.operator.turn(server.now)
    answer = server.request(TransferRequest("s2"))
    assert (code(answer), leading.transfer) == (expected, None)
    assert "s2" in text(answer)


def test_a_single_server_says_at_once_that_no_other_can_lead(make_server: MakeServer) -> None:
    """`busy` would have clients try again."""
    assert code(make_server(1).request(TransferRequest())) == "conflict"


def test_transfer_to_the_current_leader_is_refused(make_server: MakeServer) -> None:
    assert code(make_server().request(TransferRequest("s1"))) == "conflict"


@pytest.mark.parametrize("body", [adding(), RemoveServersRequest(("s3",)), MoveServerRequest("s3"), TransferRequest()])
def test_follower_names_the_leader_and_a_new_leader_reports_busy(server: RequestHarness, body: Any) -> None:
    server.depose()
    answer = expect(Error, server.request(body))
    assert (answer.code, answer.hint) == ("not-leader", "10.0.0.2:8311")
    server.peers_respond = True
    for _ in range(100):
        if server.node.leading:
            break
        server.now += 0.05
        server.node.tick(server.now)
        server.persist()
        server.deliver_peer_responses()
    assert not server.node.ready
    number = server.enqueue(body)
    server.clients.take_in(server.clock)
    assert server.replies.to(number) == []  # it mostly takes no longer than an election
    server.now += 0.6
    server.clients.publish(server.clock)
    assert [code(answer) for answer in server.replies.to(number)] == ["busy"]


def test_the_number_of_requests_that_wait_is_bounded(make_server: MakeServer) -> None:
    server = make_server(bootstrapped=False)
    numbers = [server.send(BootstrapRequest()) for _ in range(65)]
    assert [code(body) for body in server.replies.to(numbers[64])] == ["busy"]
    assert all(server.replies.to(number) == [] for number in numbers[:64])


# --- the log ----------------------------------------------------------------------------------------------------------


def test_the_newest_entries_are_shown(server: RequestHarness) -> None:
    for n in range(5):
        server.write(KvPut(f"k{n}", b"v"))
    last = server.node.raft.replica.log.last
    body = expect(LogTail, server.request(LogRequest(count=2)))
    assert [(r.index, r.kind) for r in body.records] == [(last - 1, "KvPut"), (last, "KvPut")]
    assert "key='k4'" in body.records[-1].text
    body = expect(LogTail, server.request(LogRequest(first=1, count=1000)))
    assert [r.kind for r in body.records][:2] == ["configuration", "noop"]


@pytest.mark.parametrize("first", [1 << 40, (1 << 64) - 1])
def test_range_after_the_end_is_empty_and_not_read_from_disk(server: RequestHarness, first: int) -> None:
    server.disk.seen.clear()
    assert server.request(LogRequest(first=first)) == LogTail(())
    assert not [job for job in server.disk.seen if isinstance(job, ReadLog)]


@pytest.mark.parametrize(("first", "count"), [(-5, 3), (0, -1), (-(1 << 63), 1 << 63)])
def test_odd_numbers_are_read_as_near_ones(make_server: MakeServer, first: int, count: int) -> None:
    assert expect(LogTail, make_server().request(LogRequest(first=first, count=count))).records


def test_a_log_read_that_the_disk_never_answers_ends(server: RequestHarness) -> None:
    number = server.enqueue(LogRequest(), budget_ms=100)
    server.run_once()
    (job,) = [job for job in server.disk.jobs if isinstance(job, ReadLog)]
    server.now += 0.1
    server.operator.turn(server.now)
    assert [code(body) for body in server.replies.to(number)] == ["timed-out"]
    server.run()  # the disk answers after all
    assert len(server.replies.to(number)) == 1
    assert job.first >= 1


def oldest(server: RequestHarness) -> tuple[Any, Any]:
    server.operator.turn(server.now)
    server.run()
    body = expect(Info, server.request(InfoRequest()))
    return body.figures["oldest_index"], body.figures["oldest_entry_age_s"]


def test_rule_83_age_of_the_oldest_entry_is_reported(server: RequestHarness) -> None:
    assert oldest(server) == (1, -1.0)  # nothing but Raft's own entries so far
    server.write(KvPut("a", b"1"))
    stamped = server.node.machine.state_time / 1e9
    server.advance(60.0)
    server.write(KvPut("a", b"2"))
    server.wall = stamped + 100.0
    assert oldest(server) == (1, 100.0)
    server.write(KvPut("a", b"3"))
    later = server.node.machine.state_time / 1e9
    server.node.compact(server.node.machine.applied - 1, server.now)
    server.run()
    server.advance(1.1)
    index, age = oldest(server)
    assert index == server.node.machine.applied
    assert age == round(server.wall - later, 1)
    server.wall = 0.0  # a clock that was set back
    assert oldest(server)[1] == 0.0


def test_the_log_shows_no_secrets_and_no_values() -> None:
    def shown(command: Any) -> str:
        return log_record(7, 3, encode_command(CommandHeader(1, 5, 2, 1), write(command).command)).text

    assert shown(KvPut("a", b"sesame")) == "write=2 key='a' value=<6 bytes> flags=0"
    assert "hash" not in shown(AclPutToken("accessor", b"\x01" * 32))
    assert "accessor" in shown(AclPutToken("accessor", b"\x01" * 32))
    assert "nn… address='1.1.1.1'" in shown(Register("n" * 500, "1.1.1.1"))
    assert "payload=<6 bytes>" in shown(FireEvent("id", "deploy", b"sesame"))
    for proving in (AclEnrol("a", bytes(32), "n", proofs=("5e5a",)), Register("n", "1.1.1.1", run=AgentRun("5e5a"))):
        assert "5e5a" not in shown(proving)
    assert shown(RestoreRows("id", 0, b"sesame")) == "write=2 id='id' number=0 data=<6 bytes>"
    assert log_record(1, 1, put("a")).kind == "KvPut"
