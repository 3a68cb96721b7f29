"""Tests operator requests: bootstrap, membership changes, leadership transfer and the log tail."""

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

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
    Ok,
    RemoveServersRequest,
    Servers,
    ServersRequest,
    TransferRequest,
)
from coordd.messages.command import AclPutToken, AgentRun, KvPut, Register
from coordd.messages.entry import CommandHeader, encode_command
from coordd.messages.event import FireEvent
from coordd.messages.peer import AppendEntries, Heartbeat, TimeoutNow
from coordd.server.join_settings import JoinSettings
from coordd.server.requests.log_text import log_record
from coordd.storage.writer import ReadLog
from coordd.types import LogSlice, ServerId, server_name
from tests.support.server.builders import expect, hello, key, put, sid, write
from tests.support.server.harness import (
    MakeServer,
    RequestHarness,
    code,
    member,
    receive_hellos,
    request_and_wait,
    run_until,
    text,
)
from tests.unit.server.leader.membership_harness import enter

pytestmark = pytest.mark.slow


FOUR = sid("s4")


def add_request(name: str = "s4", **overrides: Any) -> AddServerRequest:
    fields: dict[str, Any] = {"raft_address": f"10.0.0.{name[1:]}:8310", "client_address": f"10.0.0.{name[1:]}:8311"}
    return AddServerRequest(name, **{**fields, "public_key": key(name), **overrides})


def names(server: RequestHarness) -> list[str]:
    body = expect(Servers, server.request(ServersRequest()))
    return [peer.id.partition("#")[0] for peer in body.servers]


# --- bootstrap ---


def test_bootstrap_waits_for_the_others_and_names_the_missing_servers(make_server: MakeServer) -> None:
    server = make_server(bootstrapped=False)
    server.reconfigure(join=("s1", "s2", "s3"), expect=3)
    server.bootstrap_state.awaited = lambda: ["s2", "s3"]
    number = server.send(BootstrapRequest(), budget_ms=1_000)
    assert server.bootstrap_state.is_requested
    server.advance(1.1)
    (body,) = server.replies.to(number)
    assert code(body) == "outcome-unknown"
    assert "s2, s3" in text(body)


def test_all_callers_are_answered_when_bootstrap_ends(make_server: MakeServer) -> None:
    server = make_server(bootstrapped=False)
    server.reconfigure(join=("s1", "s2", "s3"), expect=3)
    first, second = server.send(BootstrapRequest()), server.send(BootstrapRequest())
    server.bootstrap_state.succeeded()
    assert not server.bootstrap_state.is_requested
    assert [code(body) for number in (first, second) for body in server.replies.to(number)] == ["Ok", "Ok"]


def test_second_bootstrap_is_refused(make_server: MakeServer) -> None:
    assert code(make_server().request(BootstrapRequest())) == "conflict"


def test_server_configured_to_join_does_not_bootstrap(make_server: MakeServer) -> None:
    server = make_server(bootstrapped=False)
    server.reconfigure(join=JoinSettings(address="10.0.0.2:8311", public_key="k" * 40))
    assert "[join]" in text(server.request(BootstrapRequest()))


def test_server_list_before_bootstrap_comes_from_the_file(make_server: MakeServer) -> None:
    server = make_server(bootstrapped=False)
    assert names(server) == ["s1", "s2", "s3"]
    server.roster.vouch([member(sid("s7"))], 9)  # clients of a joining server get this list
    assert names(server) == ["s7"]


def greet(server: RequestHarness) -> None:
    """Deliver the new server's hello, as the handshake does."""
    server.roster.greeted(FOUR, key("s4"))
    server.levels.heard(key("s4"), msgspec.structs.replace(hello(FOUR), level=server.node.machine.feature_level))


# --- adding -----------------------------------------------------------------------------------------------------------


def test_server_is_added_after_its_hello_and_the_commit(server: RequestHarness) -> None:
    number = server.send(add_request())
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


def test_standby_replaces_a_dead_voter(server: RequestHarness) -> None:
    two, three = server.peers
    assert "s3 votes" in text(server.request(add_request(standby=True, learner=True, replaces="s3")))
    number = server.send(add_request(standby=True, learner=True))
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
    number = server.send(add_request(), budget_ms=1_000)
    server.advance(1.1)
    (body,) = server.replies.to(number)
    assert code(body) == "conflict"  # not a code that clients retry
    assert "10.0.0.4:8310" in text(body)
    assert not server.roster.is_expected(key("s4"))
    assert names(server) == ["s1", "s2", "s3"]


def test_hello_of_an_earlier_incarnation_adds_no_server(server: RequestHarness) -> None:
    server.roster.greeted(FOUR, key("s4"))
    number = server.send(add_request(), budget_ms=1_000)
    server.advance(1.1)
    assert server.codes(number) == ["conflict"]


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ({"name": "s#4"}, "name"),
        ({"name": ""}, "name"),
        ({"raft_address": "a host:8310"}, "Raft address"),
        ({"raft_address": "10.0.0.4"}, "Raft address"),
        ({"client_address": "10.0.0.4:0"}, "client address"),
        ({"public_key": "short"}, "public key"),
        ({"public_key": "#" * 40}, "public key"),  # valid Z85 characters, but above 32 bits
        ({"public_key": "é" * 40}, "public key"),
    ],
)
def test_invalid_server_is_refused_before_the_roster_changes(
    server: RequestHarness, given: dict[str, str], named: str
) -> None:
    body = server.request(add_request(**{"name": "s4", **given}))
    assert code(body) == "invalid"
    assert named in text(body)
    assert server.links.followed == 0


def test_name_or_key_in_use_is_not_added_again(server: RequestHarness) -> None:
    assert "--replaces" in text(server.request(add_request("s2")))
    body = server.request(add_request("s4", public_key=key("s2")))
    assert code(body) == "conflict"
    assert "s2" in text(body)


def test_concurrent_add_of_the_same_server_is_busy(server: RequestHarness) -> None:
    first = server.send(add_request())
    assert code(server.request(add_request())) == "busy"
    greet(server)
    run_until(server, lambda: bool(server.replies.to(first)))
    assert code(server.replies.to(first)[0]) == "Ok"


def test_add_is_redirected_if_leadership_is_lost_before_the_hello(server: RequestHarness) -> None:
    number = server.send(add_request())
    server.depose()
    server.run()
    server.clients.tick(server.now)
    body = expect(Error, *server.replies.to(number))
    assert (body.code, body.hint) == ("not-leader", "10.0.0.2:8311")
    assert not server.roster.is_expected(key("s4"))


def test_add_has_an_unknown_outcome_if_leadership_is_lost_after_the_proposal(server: RequestHarness) -> None:
    number = server.send(add_request())
    last = server.last_index
    server.peers_respond = False
    greet(server)
    server.clients.tick(server.now)
    server.run()
    term = server.node.raft.replica.term + 1
    entries = LogSlice(last + 1, [put("a"), put("b")], ((last + 1, term),))
    before = server.node.raft.replica.log.term(last) or 0
    server.receive(AppendEntries(term, server.peers[0], server.me, 1, last, before, last + 2, entries))
    server.run()
    server.clients.tick(server.now)
    assert server.node.machine.applied == last + 2
    (body,) = server.replies.to(number)
    assert code(body) == "outcome-unknown"


# --- removal ---


def test_removed_server_leaves_the_list(server: RequestHarness) -> None:
    assert code(request_and_wait(server, RemoveServersRequest(("s3",)))) == "Ok"
    assert names(server) == ["s1", "s2"]


def test_several_servers_are_removed_in_one_change(server: RequestHarness) -> None:
    before = server.last_index
    assert code(request_and_wait(server, RemoveServersRequest(("s3", "s2")))) == "Ok"
    assert names(server) == ["s1"]
    assert server.node.raft.replica.configuration_index == before + 2


def test_unfinished_removal_reports_that_it_continues(server: RequestHarness) -> None:
    server.peers_respond = False
    number = server.send(RemoveServersRequest(("s3",)), budget_ms=200)
    server.advance(0.25)
    assert server.codes(number) == ["outcome-unknown"]


@pytest.mark.parametrize("name", ["s3", sid("s3"), member(sid("s3")).raft_address])
def test_server_that_has_left_is_removed_again_with_a_warning(server: RequestHarness, name: str) -> None:
    """Scripts run `force-leave`, which removes a dead server, and then `remove-peer`."""
    request_and_wait(server, RemoveServersRequest(("s3",)))
    before = server.last_index
    reply = expect(Ok, request_and_wait(server, RemoveServersRequest((name,))))
    assert (reply.warnings, server.last_index) == ((f"{name} had already been removed",), before)
    assert code(server.request(RemoveServersRequest((name, "s9")))) == "not-found"
    assert "--shrink" in expect(Ok, request_and_wait(server, RemoveServersRequest((name,), shrink=True))).warnings[0]
    assert code(request_and_wait(server, RemoveServersRequest((name, "s2")))) == "Ok"
    assert names(server) == ["s1"]


def test_server_that_has_left_is_known_after_the_log_was_compacted(server: RequestHarness) -> None:
    request_and_wait(server, RemoveServersRequest(("s3",)))
    del server.node.raft.replica.configurations[:-1]
    assert code(request_and_wait(server, RemoveServersRequest(("s3",)))) == "Ok"


def test_repeated_removal_does_not_succeed_before_the_first_is_committed(server: RequestHarness) -> None:
    enter(server, member(sid("s4"), voter=False), standby=True)
    server.peers_respond = False
    numbers = [server.send(RemoveServersRequest((name,)), budget_ms=200) for name in ("s4", "s4", "s4#typo")]
    server.advance(0.25)
    assert [server.codes(number) for number in numbers] == [["outcome-unknown"], ["busy"], ["busy"]]


@pytest.mark.parametrize("name", [sid("s3", 7), member(sid("s3")).raft_address])
def test_member_is_not_taken_for_one_that_has_left(server: RequestHarness, name: str) -> None:
    request_and_wait(server, RemoveServersRequest(("s3",)))
    enter(server, member(sid("s3", 8), voter=False), standby=True)
    assert code(server.request(RemoveServersRequest((name,)))) == "not-found"


def test_former_address_of_a_member_is_not_taken_for_a_server_that_has_left(server: RequestHarness) -> None:
    moved = member(sid("s4"), voter=False)
    enter(server, moved, standby=True)
    configurations = server.node.raft.replica.configurations
    index, latest = configurations[-1]
    members = (*latest.members[:-1], replace(moved, raft_address="10.9.9.9:8310"))
    configurations.insert(-1, (index - 1, replace(latest, members=members)))
    assert code(server.request(RemoveServersRequest(("10.9.9.9:8310",)))) == "not-found"


def test_unknown_server_is_not_removed(server: RequestHarness) -> None:
    body = server.request(RemoveServersRequest(("s3", "s9")))
    assert code(body) == "not-found"
    assert "s9" in text(body)
    assert names(server) == ["s1", "s2", "s3"]


# --- moving -----------------------------------------------------------------------------------------------------------


def addresses(server: RequestHarness, name: str) -> tuple[str, str]:
    assert server.node.configuration is not None
    (match,) = (m for m in server.node.configuration.members if m.name == name)
    return match.raft_address, match.client_address


def test_rule_78_move_is_answered_when_committed(server: RequestHarness) -> None:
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


def test_move_keeps_the_omitted_address(server: RequestHarness) -> None:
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
def test_invalid_move_is_refused(server: RequestHarness, body: Any, expected: str, words: str) -> None:
    answer = server.request(body)
    assert code(answer) == expected
    assert words in text(answer)
    assert addresses(server, "s2") == ("10.0.0.2:8310", "10.0.0.2:8311")


def resolve(server: RequestHarness, known: dict[str, str]) -> None:
    """Make the resolver know only these host names."""

    def look_up(address: str) -> tuple[str, ...]:
        host, _, port = address.partition(":")
        if host not in known:
            raise ConfigError(f"the name {host} can't be resolved")
        return (f"{known[host]}:{port}",)

    server.resolver._look_up = look_up


def test_host_name_must_resolve(server: RequestHarness) -> None:
    resolve(server, {"s2": "10.9.9.2", "s4": "10.9.9.4"})
    move = MoveServerRequest("s2", "s2:1", "s2:2")
    assert "the name nowhere can't be resolved; nothing" in text(server.request(MoveServerRequest("s2", "nowhere:1")))
    request_and_wait(server, move)
    assert addresses(server, "s2") == ("s2:1", "s2:2")
    listed = expect(Servers, server.request(ServersRequest()))
    assert [(s.raft_address, s.client_address) for s in listed.servers][1] == ("10.9.9.2:1", "10.9.9.2:2")
    assert expect(ClusterHealth, server.request(HealthRequest())).servers[1].raft_address == "10.9.9.2:1"


def test_unresolvable_name_falls_back_to_the_observed_address(server: RequestHarness) -> None:
    resolve(server, {"s2": "10.9.9.2"})
    request_and_wait(server, MoveServerRequest("s2", client_address="s2:2"))
    resolve(server, {})
    server.resolver._names.clear()  # as after a restart

    def advertised() -> str:
        return expect(Servers, server.request(ServersRequest())).servers[1].client_address

    assert advertised() == "s2:2", "no address was observed yet"
    server.links.address_of = lambda member, now: member.raft_address
    assert advertised() == "10.0.0.2:2"
    health = expect(ClusterHealth, server.request(HealthRequest()))
    assert "s2: the name s2 can't be resolved; clients get 10.0.0.2:2" in health.advice


def test_leader_records_the_new_address_of_a_moved_server(server: RequestHarness) -> None:
    for peer in server.peers:
        server.levels.heard(key(server_name(peer)), hello(peer))
    server.links.address_of = lambda member, now: "10.9.9.3:8310" if member.name == "s3" else member.raft_address
    run_until(server, lambda: addresses(server, "s3") == ("10.9.9.3:8310", "10.9.9.3:8311"))
    assert addresses(server, "s2") == ("10.0.0.2:8310", "10.0.0.2:8311")


def test_leader_adopts_the_address_at_which_peers_reach_it(server: RequestHarness) -> None:
    """In virtual machines all servers may have chosen the same address, on an isolated network."""
    receive_hellos(server)
    assert sorted(server.levels.to_ask()) == [key("s2"), key("s3")]
    for name, address in (("s2", "127.0.0.1:8310"), ("s3", "10.9.9.1:8310")):
        greeting = hello(next(peer for peer in server.peers if server_name(peer) == name))
        server.levels.heard(key(name), msgspec.structs.replace(greeting, reached_at=address))
    assert server.levels.to_ask() == []
    run_until(server, lambda: addresses(server, "s1") == ("10.9.9.1:8310", "10.9.9.1:8311"))


@pytest.mark.parametrize("odd", ["nonsense", "10.9.9.2", "10.9.9.2:0", "host:8310", "::1:8310"])
def test_hello_without_a_numeric_address_is_ignored(server: RequestHarness, odd: str) -> None:
    for peer, address in zip(server.peers, (odd, "10.9.9.1:8310"), strict=True):
        server.levels.heard(key(server_name(peer)), msgspec.structs.replace(hello(peer), reached_at=address))
    run_until(server, lambda: addresses(server, "s1") == ("10.9.9.1:8310", "10.9.9.1:8311"))


@pytest.mark.parametrize("body", [MoveServerRequest("s2", "10.9.9.2:1"), RemoveServersRequest(("s2",))])
def test_membership_change_has_an_unknown_outcome_if_leadership_is_lost(server: RequestHarness, body: Any) -> None:
    server.peers_respond = False
    number = server.send(body)
    server.depose()
    server.clients.tick(server.now)
    assert server.codes(number) == ["outcome-unknown"]


def test_transfer_names_the_new_leader(server: RequestHarness) -> None:
    server.peers_respond = False  # keeps the sent messages
    number = server.send(TransferRequest("s2"))
    assert [message.receiver for message in server.sent(TimeoutNow)] == [server.peers[0]]
    assert server.replies.to(number) == []
    server.receive(Heartbeat(server.node.raft.replica.term + 1, server.peers[0], server.me, 1, 0, 1))
    server.run()
    server.clients.tick(server.now)
    (body,) = server.replies.to(number)
    assert text(body) == f"{server.peers[0]} leads now"


def test_transfer_fails_if_another_server_wins(server: RequestHarness) -> None:
    number = server.send(TransferRequest("s3"))
    server.receive(Heartbeat(server.node.raft.replica.term + 1, server.peers[0], server.me, 1, 0, 1))
    server.run()
    server.clients.tick(server.now)
    (body,) = server.replies.to(number)
    assert (code(body), f"{server.peers[0]} leads now" in text(body)) == ("conflict", True)


def test_failed_transfer_is_reported(server: RequestHarness) -> None:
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
    server.autopilot.run_once(server.now)
    answer = server.request(TransferRequest("s2"))
    assert (code(answer), leading.transfer) == (expected, None)
    assert "s2" in text(answer)


def test_transfer_on_a_single_server_is_a_conflict(make_server: MakeServer) -> None:
    """Clients would retry after `busy`."""
    assert code(make_server(1).request(TransferRequest())) == "conflict"


def test_transfer_to_the_current_leader_is_refused(make_server: MakeServer) -> None:
    assert code(make_server().request(TransferRequest("s1"))) == "conflict"


@pytest.mark.parametrize(
    "body", [add_request(), RemoveServersRequest(("s3",)), MoveServerRequest("s3"), TransferRequest()]
)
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
    server.clients.receive(server.clock)
    assert server.replies.to(number) == []  # the wait is usually no longer than an election
    server.now += 0.6
    server.clients.publish(server.clock)
    assert server.codes(number) == ["busy"]


def test_waiting_operator_requests_are_bounded(make_server: MakeServer) -> None:
    server = make_server(bootstrapped=False)
    server.reconfigure(join=("s1", "s2", "s3"), expect=3)
    numbers = [server.send(BootstrapRequest()) for _ in range(65)]
    assert server.codes(numbers[64]) == ["busy"]
    assert all(server.replies.to(number) == [] for number in numbers[:64])


# --- the log ----------------------------------------------------------------------------------------------------------


def test_log_tail_shows_the_newest_entries(server: RequestHarness) -> None:
    for n in range(5):
        server.write(KvPut(f"k{n}", b"v"))
    last = server.last_index
    body = expect(LogTail, server.request(LogRequest(count=2)))
    assert [(r.index, r.kind) for r in body.records] == [(last - 1, "KvPut"), (last, "KvPut")]
    assert "key='k4'" in body.records[-1].text
    body = expect(LogTail, server.request(LogRequest(first=1, count=1000)))
    assert [r.kind for r in body.records][:3] == ["configuration", "RaiseFeatureLevel", "noop"]


@pytest.mark.parametrize("first", [1 << 40, (1 << 64) - 1])
def test_range_after_the_end_is_empty_and_not_read_from_disk(server: RequestHarness, first: int) -> None:
    server.disk.seen.clear()
    assert server.request(LogRequest(first=first)) == LogTail(())
    assert not [job for job in server.disk.seen if isinstance(job, ReadLog)]


@pytest.mark.parametrize(("first", "count"), [(-5, 3), (0, -1), (-(1 << 63), 1 << 63)])
def test_log_tail_clamps_out_of_range_arguments(make_server: MakeServer, first: int, count: int) -> None:
    assert expect(LogTail, make_server().request(LogRequest(first=first, count=count))).records


def test_log_tail_times_out_if_the_disk_hangs(server: RequestHarness) -> None:
    number = server.enqueue(LogRequest(), budget_ms=100)
    server.run_once()
    (job,) = [job for job in server.disk.jobs if isinstance(job, ReadLog)]
    server.now += 0.1
    server.operator.run_once(server.now)
    assert server.codes(number) == ["timed-out"]
    server.run()  # the read completes late
    assert len(server.replies.to(number)) == 1
    assert job.first >= 1


def oldest(server: RequestHarness) -> tuple[Any, Any]:
    server.operator.run_once(server.now)
    server.run()
    body = expect(Info, server.request(InfoRequest()))
    return body.figures["oldest_index"], body.figures["oldest_entry_age_s"]


def test_rule_83_age_of_the_oldest_entry_is_reported(server: RequestHarness) -> None:
    assert oldest(server) == (1, 0.0)
    stamped = server.node.machine.state_time / 1e9
    server.advance(60.0)
    server.write(KvPut("a", b"2"))
    server.wall = stamped + 100.0
    assert oldest(server) == (1, 100.0)
    server.write(KvPut("a", b"3"))
    later = server.node.machine.state_time / 1e9
    kept = server.node.machine.applied
    server.node.compact(kept - 1, server.now)
    server.run()
    server.advance(1.1)
    index, age = oldest(server)
    assert index == kept
    assert age == round(server.wall - later, 1)
    server.wall = 0.0  # a clock that was set back
    assert oldest(server)[1] == 0.0


def test_log_tail_hides_secrets_and_values() -> None:
    def describe(command: Any) -> str:
        return log_record(7, 3, encode_command(CommandHeader(1, 5, 2, 1), write(command).command)).text

    assert describe(KvPut("a", b"sesame")) == "write=2 key='a' value=<6 bytes> flags=0"
    assert "hash" not in describe(AclPutToken("accessor", b"\x01" * 32))
    assert "accessor" in describe(AclPutToken("accessor", b"\x01" * 32))
    assert "nn… address='1.1.1.1'" in describe(Register("n" * 500, "1.1.1.1"))
    assert "payload=<6 bytes>" in describe(FireEvent("id", "deploy", b"sesame"))
    for proving in (AclEnrol("a", bytes(32), "n", proofs=("5e5a",)), Register("n", "1.1.1.1", run=AgentRun("5e5a"))):
        assert "5e5a" not in describe(proving)
    assert describe(RestoreRows("id", 0, b"sesame")) == "write=2 id='id' number=0 data=<6 bytes>"
    assert log_record(1, 1, put("a")).kind == "KvPut"
