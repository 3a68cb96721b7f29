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
from tests.unit.server.support import MakeDesk, RequestHarness, code, finished, member, text, until, upgrade

FOUR = sid("s4")


def adding(name: str = "s4", **given: Any) -> AddServerRequest:
    fields: dict[str, Any] = {"raft_address": f"10.0.0.{name[1:]}:8310", "client_address": f"10.0.0.{name[1:]}:8311"}
    return AddServerRequest(name, **{**fields, "public_key": key(name), **given})


def names(desk: RequestHarness) -> list[str]:
    body = expect(Servers, desk.answer(ServersRequest()))
    return [server.id.partition("#")[0] for server in body.servers]


# --- founding ---------------------------------------------------------------------------------------------------------


def test_bootstrap_waits_for_the_others_and_names_the_missing_servers(make_desk: MakeDesk) -> None:
    desk = make_desk(bootstrapped=False)
    desk.operator.awaited = lambda: ["s2", "s3"]
    number = desk.ask(BootstrapRequest(), budget_ms=1_000)
    assert desk.operator.bootstrap_asked
    desk.pass_time(1.1)
    (body,) = desk.told.to(number)
    assert code(body) == "outcome-unknown"
    assert "s2, s3" in text(body)


def test_all_callers_are_answered_when_bootstrap_ends(make_desk: MakeDesk) -> None:
    desk = make_desk(bootstrapped=False)
    first, second = desk.ask(BootstrapRequest()), desk.ask(BootstrapRequest())
    desk.operator.bootstrapped()
    assert not desk.operator.bootstrap_asked
    assert [code(body) for number in (first, second) for body in desk.told.to(number)] == ["Ok", "Ok"]


def test_second_bootstrap_is_refused(make_desk: MakeDesk) -> None:
    assert code(make_desk().answer(BootstrapRequest())) == "conflict"


def test_server_configured_to_join_does_not_bootstrap(make_desk: MakeDesk) -> None:
    desk = make_desk(bootstrapped=False)
    desk.roster._listed = {}
    assert "[join]" in text(desk.answer(BootstrapRequest()))


def test_server_list_before_bootstrap_comes_from_the_file(make_desk: MakeDesk) -> None:
    desk = make_desk(bootstrapped=False)
    assert names(desk) == ["s1", "s2", "s3"]
    desk.roster.vouch([member(sid("s7"))], 9)  # of use to clients of a server that waits to join
    assert names(desk) == ["s7"]


def greet(desk: RequestHarness) -> None:
    """The new server says hello, as `Handshake.heard` takes it."""
    desk.roster.greeted(FOUR, key("s4"))
    desk.levels.heard(key("s4"), msgspec.structs.replace(hello(FOUR), level=desk.world.node.machine.feature_level))


# --- adding -----------------------------------------------------------------------------------------------------------


def test_a_server_is_added_after_its_hello_and_when_it_is_committed(desk: RequestHarness) -> None:
    number = desk.ask(adding())
    desk.pass_time(0.5)
    assert desk.told.to(number) == []
    assert desk.roster.is_expected(key("s4"))
    desk.world.answering = False
    greet(desk)
    desk.side.tick(desk.now)
    desk.run()
    assert desk.world.node.configuration is not None
    assert desk.world.node.configuration.member(FOUR) is not None  # appended, not committed
    desk.side.tick(desk.now)
    assert desk.told.to(number) == []
    desk.world.answering = True
    until(desk, lambda: bool(desk.told.to(number)))
    (body,) = desk.told.to(number)
    assert text(body) == f"{FOUR} is a learner and becomes a voter when caught up"
    assert not desk.roster.is_expected(key("s4"))


def test_a_standby_is_added_at_feature_level_2_and_takes_the_place_of_a_dead_voter(desk: RequestHarness) -> None:
    two, three = desk.world.peers
    assert "a standby needs feature level 2" in text(desk.answer(adding(standby=True, learner=True)))
    for server in (two, three, FOUR):
        said = msgspec.structs.replace(hello(server), level=2)
        desk.levels.heard(key(said.name), said)
    until(desk, lambda: desk.world.node.machine.feature_level >= 2)
    assert "s3 votes" in text(desk.answer(adding(standby=True, learner=True, replaces="s3")))
    number = desk.ask(adding(standby=True, learner=True))
    greet(desk)
    until(desk, lambda: bool(desk.told.to(number)))
    assert text(desk.told.to(number)[0]) == f"{FOUR} stands by"
    info = expect(Info, desk.answer(InfoRequest()))
    assert [peer.role for peer in info.peers] == ["leader", "voter", "voter", "standby"]
    desk.pass_time(11)
    desk.world.wire.cut = {three}

    def voters() -> tuple[ServerId, ...]:
        assert desk.world.node.configuration is not None
        return desk.world.node.configuration.voters

    desk.pass_time(8)
    health = expect(ClusterHealth, desk.answer(HealthRequest()))
    assert "a standby takes its place after 10 s" in health.advice[0]
    assert voters() == (desk.world.me, two, three)
    until(desk, lambda: voters() == (desk.world.me, two, FOUR))


def test_server_that_sends_no_hello_is_not_added_and_no_longer_expected(desk: RequestHarness) -> None:
    number = desk.ask(adding(), budget_ms=1_000)
    desk.pass_time(1.1)
    (body,) = desk.told.to(number)
    assert code(body) == "conflict"  # no word that makes clients try again
    assert "10.0.0.4:8310" in text(body)
    assert not desk.roster.is_expected(key("s4"))
    assert names(desk) == ["s1", "s2", "s3"]


def test_hello_of_an_earlier_incarnation_adds_no_server(desk: RequestHarness) -> None:
    desk.roster.greeted(FOUR, key("s4"))
    number = desk.ask(adding(), budget_ms=1_000)
    desk.pass_time(1.1)
    assert [code(body) for body in desk.told.to(number)] == ["conflict"]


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
    desk: RequestHarness, given: dict[str, str], named: str
) -> None:
    body = desk.answer(adding(**{"name": "s4", **given}))
    assert code(body) == "invalid"
    assert named in text(body)
    assert desk.world.wire.followed == 0


def test_a_name_or_key_that_is_in_use_is_not_added_again(desk: RequestHarness) -> None:
    assert "--replaces" in text(desk.answer(adding("s2")))
    body = desk.answer(adding("s4", public_key=key("s2")))
    assert code(body) == "conflict"
    assert "s2" in text(body)


def test_the_same_server_is_not_added_twice_at_once(desk: RequestHarness) -> None:
    first = desk.ask(adding())
    assert code(desk.answer(adding())) == "busy"
    greet(desk)
    until(desk, lambda: bool(desk.told.to(first)))
    assert code(desk.told.to(first)[0]) == "Ok"


def test_leadership_lost_before_the_hello_had_no_effect(desk: RequestHarness) -> None:
    number = desk.ask(adding())
    desk.world.depose()
    desk.run()
    desk.side.tick(desk.now)
    body = expect(Error, *desk.told.to(number))
    assert (body.code, body.hint) == ("not-leader", "10.0.0.2:8311")
    assert not desk.roster.is_expected(key("s4"))


def test_leadership_lost_after_the_proposal_is_unknown_whatever_takes_its_place(desk: RequestHarness) -> None:
    world = desk.world
    number = desk.ask(adding())
    last = world.node.raft.replica.log.last
    world.answering = False
    greet(desk)
    desk.side.tick(desk.now)
    desk.run()
    term = world.node.raft.replica.term + 1
    entries = LogSlice(last + 1, [put("a"), put("b")], ((last + 1, term),))
    before = world.node.raft.replica.log.term(last) or 0
    world.node.receive(AppendEntries(term, world.peers[0], world.me, 1, last, before, last + 2, entries), desk.now)
    desk.run()
    desk.side.tick(desk.now)
    assert world.node.machine.applied == last + 2
    (body,) = desk.told.to(number)
    assert code(body) == "outcome-unknown"


# --- removing, handing over -------------------------------------------------------------------------------------------


def test_a_server_is_removed_when_it_is_out(desk: RequestHarness) -> None:
    assert code(finished(desk, RemoveServersRequest(("s3",)))) == "Ok"
    assert names(desk) == ["s1", "s2"]


def test_several_servers_are_removed_in_one_change(desk: RequestHarness) -> None:
    before = desk.world.node.raft.replica.log.last
    assert code(finished(desk, RemoveServersRequest(("s3", "s2")))) == "Ok"
    assert names(desk) == ["s1"]
    assert desk.world.node.raft.replica.configuration_index == before + 2


def test_unfinished_removal_reports_that_it_continues(desk: RequestHarness) -> None:
    desk.world.answering = False
    number = desk.ask(RemoveServersRequest(("s3",)), budget_ms=200)
    desk.pass_time(0.25)
    assert [code(body) for body in desk.told.to(number)] == ["outcome-unknown"]


def test_unknown_server_is_not_removed(desk: RequestHarness) -> None:
    body = desk.answer(RemoveServersRequest(("s3", "s9")))
    assert code(body) == "not-found"
    assert "s9" in text(body)
    assert names(desk) == ["s1", "s2", "s3"]


# --- moving -----------------------------------------------------------------------------------------------------------


def addresses(desk: RequestHarness, name: str) -> tuple[str, str]:
    assert desk.world.node.configuration is not None
    (found,) = (m for m in desk.world.node.configuration.members if m.name == name)
    return found.raft_address, found.client_address


def test_rule_78_a_server_moves_when_that_is_committed(desk: RequestHarness) -> None:
    desk.world.answering = False
    number = desk.ask(MoveServerRequest("s3", "10.9.9.3:1", "10.9.9.3:2"))
    desk.side.tick(desk.now)
    assert desk.told.to(number) == []
    desk.world.answering = True
    until(desk, lambda: bool(desk.told.to(number)))
    (body,) = desk.told.to(number)
    assert "is at 10.9.9.3:1 and 10.9.9.3:2" in text(body)
    assert addresses(desk, "s3") == ("10.9.9.3:1", "10.9.9.3:2")
    listed = expect(Servers, desk.answer(ServersRequest()))
    assert [s.raft_address for s in listed.servers] == ["10.0.0.1:8310", "10.0.0.2:8310", "10.9.9.3:1"]


def test_what_is_left_out_of_a_move_stays(desk: RequestHarness) -> None:
    finished(desk, MoveServerRequest("s2", client_address="10.9.9.2:2"))
    assert addresses(desk, "s2") == ("10.0.0.2:8310", "10.9.9.2:2")


@pytest.mark.parametrize(
    ("body", "expected", "words"),
    [
        (MoveServerRequest("s9", "10.9.9.9:1"), "not-found", "s9"),
        (MoveServerRequest("s2", "a host:1"), "invalid", "Raft address"),
        (MoveServerRequest("s2", client_address="10.0.0.2"), "invalid", "client address"),
        (MoveServerRequest("s2", "10.0.0.3:8310"), "conflict", "server s3 has one of these"),
    ],
)
def test_a_move_that_makes_no_sense_is_refused(desk: RequestHarness, body: Any, expected: str, words: str) -> None:
    answer = desk.answer(body)
    assert code(answer) == expected
    assert words in text(answer)
    assert addresses(desk, "s2") == ("10.0.0.2:8310", "10.0.0.2:8311")


def resolve(desk: RequestHarness, known: dict[str, str]) -> None:
    """What names mean from now on."""

    def look_up(address: str) -> tuple[str, ...]:
        host, _, port = address.partition(":")
        if host not in known:
            raise ConfigError(f"the name {host} can't be resolved")
        return (f"{known[host]}:{port}",)

    desk.world.resolver._look_up = look_up


def test_a_name_gets_into_the_configuration_when_all_servers_can_resolve_it(desk: RequestHarness) -> None:
    resolve(desk, {"s2": "10.9.9.2", "s4": "10.9.9.4"})
    move = MoveServerRequest("s2", "s2:1", "s2:2")
    for request in (move, adding(raft_address="s4:1")):
        assert f"the name in {request.raft_address} needs feature level 7" in text(desk.answer(request))
    upgrade(desk)

    assert "the name nowhere can't be resolved; nothing" in text(desk.answer(MoveServerRequest("s2", "nowhere:1")))
    finished(desk, move)
    assert addresses(desk, "s2") == ("s2:1", "s2:2")
    listed = expect(Servers, desk.answer(ServersRequest()))
    assert [(s.raft_address, s.client_address) for s in listed.servers][1] == ("10.9.9.2:1", "10.9.9.2:2")
    assert expect(ClusterHealth, desk.answer(HealthRequest())).servers[1].raft_address == "10.9.9.2:1"


def test_where_a_name_is_gone_clients_get_the_address_at_which_the_server_is_heard(desk: RequestHarness) -> None:
    resolve(desk, {"s2": "10.9.9.2"})
    upgrade(desk)
    finished(desk, MoveServerRequest("s2", client_address="s2:2"))
    resolve(desk, {})
    desk.world.resolver._names.clear()  # as after a restart

    def told() -> str:
        return expect(Servers, desk.answer(ServersRequest())).servers[1].client_address

    assert told() == "s2:2", "nobody has heard it yet"
    desk.world.wire.address_of = lambda member, now: member.raft_address
    assert told() == "10.0.0.2:2"
    health = expect(ClusterHealth, desk.answer(HealthRequest()))
    assert "s2: the name s2 can't be resolved; clients are told 10.0.0.2:2" in health.advice


def test_leader_records_the_new_address_of_a_moved_server(desk: RequestHarness) -> None:
    for server in desk.world.peers:
        desk.levels.heard(key(server_name(server)), hello(server))
    desk.world.wire.address_of = lambda member, now: "10.9.9.3:8310" if member.name == "s3" else member.raft_address
    until(desk, lambda: addresses(desk, "s3") == ("10.9.9.3:8310", "10.9.9.3:8311"))
    assert addresses(desk, "s2") == ("10.0.0.2:8310", "10.0.0.2:8311")


def test_the_leader_is_where_the_others_reach_it(desk: RequestHarness) -> None:
    """In virtual machines all servers may have taken the same address, that of a network which leads nowhere."""
    upgrade(desk)
    assert sorted(desk.levels.to_ask()) == [key("s2"), key("s3")]
    for name, place in (("s2", "127.0.0.1:8310"), ("s3", "10.9.9.1:8310")):
        said = hello(next(one for one in desk.world.peers if server_name(one) == name))
        desk.levels.heard(key(name), msgspec.structs.replace(said, reached_at=place))
    assert desk.levels.to_ask() == []
    until(desk, lambda: addresses(desk, "s1") == ("10.9.9.1:8310", "10.9.9.1:8311"))


@pytest.mark.parametrize("odd", ["nonsense", "10.9.9.2", "10.9.9.2:0", "host:8310", "::1:8310"])
def test_hello_without_a_numeric_address_neither_moves_a_server_nor_crashes_the_leader(
    desk: RequestHarness, odd: str
) -> None:
    upgrade(desk)
    for server, place in zip(desk.world.peers, (odd, "10.9.9.1:8310"), strict=True):
        desk.levels.heard(key(server_name(server)), msgspec.structs.replace(hello(server), reached_at=place))
    until(desk, lambda: addresses(desk, "s1") == ("10.9.9.1:8310", "10.9.9.1:8311"))


@pytest.mark.parametrize("body", [MoveServerRequest("s2", "10.9.9.2:1"), RemoveServersRequest(("s2",))])
def test_a_change_whose_leader_is_lost_is_unknown(desk: RequestHarness, body: Any) -> None:
    desk.world.answering = False
    number = desk.ask(body)
    desk.world.depose()
    desk.side.tick(desk.now)
    assert [code(body) for body in desk.told.to(number)] == ["outcome-unknown"]


def test_leadership_is_handed_over_and_the_new_leader_named(desk: RequestHarness) -> None:
    world = desk.world
    number = desk.ask(TransferRequest("s2"))
    assert [m for m in world.wire.sent if isinstance(m, TimeoutNow)] or desk.told.to(number) == []
    world.node.receive(Heartbeat(world.node.raft.replica.term + 1, world.peers[0], world.me, 1, 0, 1), desk.now)
    desk.run()
    desk.side.tick(desk.now)
    (body,) = desk.told.to(number)
    assert text(body) == f"{world.peers[0]} leads now"


def test_leadership_that_was_lost_to_another_server_was_not_handed_over(desk: RequestHarness) -> None:
    world = desk.world
    number = desk.ask(TransferRequest("s3"))
    world.node.receive(Heartbeat(world.node.raft.replica.term + 1, world.peers[0], world.me, 1, 0, 1), desk.now)
    desk.run()
    desk.side.tick(desk.now)
    (body,) = desk.told.to(number)
    assert (code(body), f"{world.peers[0]} leads now" in text(body)) == ("conflict", True)


def test_a_transfer_that_fails_says_so(desk: RequestHarness) -> None:
    body = finished(desk, TransferRequest("s2"))
    assert code(body) == "busy"
    assert "still the leader" in text(body)


@pytest.mark.parametrize(("silence", "expected"), [(1.0, "busy"), (60.0, "conflict")])
def test_transfer_to_a_silent_server_is_refused_without_pausing_writes(
    desk: RequestHarness, silence: float, expected: str
) -> None:
    """Clients retry after `busy`, so only a short silence may give it."""
    leading = desk.world.node.raft.replica.leading
    assert leading is not None
    leading.peers[desk.world.peers[0]].contact = desk.now - silence
    desk.operator.turn(desk.now)
    answer = desk.answer(TransferRequest("s2"))
    assert (code(answer), leading.transfer) == (expected, None)
    assert "s2" in text(answer)


def test_a_single_server_says_at_once_that_no_other_can_lead(make_desk: MakeDesk) -> None:
    """`busy` would have clients try again."""
    assert code(make_desk(1).answer(TransferRequest())) == "conflict"


def test_transfer_to_the_current_leader_is_refused(make_desk: MakeDesk) -> None:
    assert code(make_desk().answer(TransferRequest("s1"))) == "conflict"


@pytest.mark.parametrize("body", [adding(), RemoveServersRequest(("s3",)), MoveServerRequest("s3"), TransferRequest()])
def test_follower_names_the_leader_and_a_new_leader_reports_busy(desk: RequestHarness, body: Any) -> None:
    desk.world.depose()
    answer = expect(Error, desk.answer(body))
    assert (answer.code, answer.hint) == ("not-leader", "10.0.0.2:8311")
    desk.world.answering = True
    for _ in range(100):
        if desk.world.node.leading:
            break
        desk.world.now += 0.05
        desk.world.node.tick(desk.now)
        desk.world.persist()
        desk.world.let_peers_answer()
    assert not desk.world.node.ready
    number = desk.put_in(body)
    desk.side.take_in(desk.clock)
    assert desk.told.to(number) == []  # it mostly takes no longer than an election
    desk.world.now += 0.6
    desk.side.publish(desk.clock)
    assert [code(answer) for answer in desk.told.to(number)] == ["busy"]


def test_the_number_of_requests_that_wait_is_bounded(make_desk: MakeDesk) -> None:
    desk = make_desk(bootstrapped=False)
    numbers = [desk.ask(BootstrapRequest()) for _ in range(65)]
    assert [code(body) for body in desk.told.to(numbers[64])] == ["busy"]
    assert all(desk.told.to(number) == [] for number in numbers[:64])


# --- the log ----------------------------------------------------------------------------------------------------------


def test_the_newest_entries_are_shown(desk: RequestHarness) -> None:
    for n in range(5):
        desk.write(KvPut(f"k{n}", b"v"))
    last = desk.world.node.raft.replica.log.last
    body = expect(LogTail, desk.answer(LogRequest(count=2)))
    assert [(r.index, r.kind) for r in body.records] == [(last - 1, "KvPut"), (last, "KvPut")]
    assert "key='k4'" in body.records[-1].text
    body = expect(LogTail, desk.answer(LogRequest(first=1, count=1000)))
    assert [r.kind for r in body.records][:2] == ["configuration", "noop"]


@pytest.mark.parametrize("first", [1 << 40, (1 << 64) - 1])
def test_range_after_the_end_is_empty_and_not_read_from_disk(desk: RequestHarness, first: int) -> None:
    desk.world.disk.seen.clear()
    assert desk.answer(LogRequest(first=first)) == LogTail(())
    assert not [job for job in desk.world.disk.seen if isinstance(job, ReadLog)]


@pytest.mark.parametrize(("first", "count"), [(-5, 3), (0, -1), (-(1 << 63), 1 << 63)])
def test_odd_numbers_are_read_as_near_ones(make_desk: MakeDesk, first: int, count: int) -> None:
    assert expect(LogTail, make_desk().answer(LogRequest(first=first, count=count))).records


def test_a_log_read_that_the_disk_never_answers_ends(desk: RequestHarness) -> None:
    number = desk.put_in(LogRequest(), budget_ms=100)
    desk.turn()
    (job,) = [job for job in desk.world.disk.jobs if isinstance(job, ReadLog)]
    desk.world.now += 0.1
    desk.operator.turn(desk.now)
    assert [code(body) for body in desk.told.to(number)] == ["timed-out"]
    desk.run()  # the disk answers after all
    assert len(desk.told.to(number)) == 1
    assert job.first >= 1


def oldest(desk: RequestHarness) -> tuple[Any, Any]:
    desk.operator.turn(desk.now)
    desk.run()
    body = expect(Info, desk.answer(InfoRequest()))
    return body.figures["oldest_index"], body.figures["oldest_entry_age_s"]


def test_rule_83_age_of_the_oldest_entry_is_reported(desk: RequestHarness) -> None:
    assert oldest(desk) == (1, -1.0)  # nothing but Raft's own entries so far
    desk.write(KvPut("a", b"1"))
    stamped = desk.world.node.machine.state_time / 1e9
    desk.pass_time(60.0)
    desk.write(KvPut("a", b"2"))
    desk.wall = stamped + 100.0
    assert oldest(desk) == (1, 100.0)
    desk.write(KvPut("a", b"3"))
    later = desk.world.node.machine.state_time / 1e9
    desk.world.node.compact(desk.world.node.machine.applied - 1, desk.now)
    desk.run()
    desk.pass_time(1.1)
    index, age = oldest(desk)
    assert index == desk.world.node.machine.applied
    assert age == round(desk.wall - later, 1)
    desk.wall = 0.0  # a clock that was set back
    assert oldest(desk)[1] == 0.0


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
