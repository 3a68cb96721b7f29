"""Tests the messages between bootstrapping servers, their retries, and the obstacles that they report."""

from collections.abc import Sequence
from typing import Any

import pytest
from msgspec import structs

from coordd.errors import ConfigError, DiskFullError
from coordd.messages.bootstrap import (
    NO_BALLOT,
    AlreadyMember,
    BallotRejected,
    BootstrapReply,
    BootstrapRequested,
    Commit,
    Prepare,
    Promise,
    Refused,
)
from coordd.server.bootstrap.participant import BootstrapParticipant
from coordd.server.members.initial_acl import InitialAcl, Token
from coordd.storage.bootstrap import BootstrapRecord
from coordd.types import Configuration, Member
from tests.correctness.sim.mutation import Edit, planted
from tests.support.server.builders import expect, sid
from tests.support.server.harness import member
from tests.unit.server.bootstrap.runs import run

ONE, TWO, THREE = (member(sid(name)) for name in ("s1", "s2", "s3"))
NAMES = ("s1", "s2", "s3")
FIRST = (1, ONE.id)


class Participant:
    """A `BootstrapParticipant` with its disk."""

    def __init__(
        self, me: Member, record: BootstrapRecord | None = None, names: Sequence[str] = NAMES, **options: Any
    ) -> None:
        self.disk = record or BootstrapRecord()
        self.full = False
        self.cluster_id = ""
        self.protocol = BootstrapParticipant(
            me=me,
            cluster_name="test",
            names=names,
            record=self.disk,
            write=self._write,
            cluster_id=lambda: self.cluster_id,
            **options,
        )
        self.protocol.wanted = not options.get("needs_operator")

    def _write(self, record: BootstrapRecord) -> None:
        if self.full:
            raise DiskFullError("no space left")
        self.disk = record

    def receive_replies(self, **replies: BootstrapReply) -> list[str]:
        """Deliver replies, and return the servers to which a message is sent at once."""
        return [name for by, answer in replies.items() for name, _ in self.protocol.answered(by, answer)]


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(0, 150), range(150, 300)])
def test_rule_77_random_faults_bootstrap_exactly_one_cluster(seeds: range) -> None:
    """`python -m tests.unit.server.bootstrap.runs` runs more seeds."""
    for seed in seeds:
        run(seed, announces=seed % 2 == 1)


def test_rule_77_promise_is_durable_before_it_is_sent() -> None:
    s2 = Participant(TWO)
    assert s2.protocol.heard(Prepare(FIRST, "test", NAMES)) == Promise(FIRST, TWO)
    assert s2.disk.promised == FIRST
    s2.full = True
    assert isinstance(s2.protocol.heard(Prepare((2, ONE.id), "test", NAMES)), Refused)


def test_proposer_repeats_prepare_until_all_answer_and_then_commits() -> None:
    s1 = Participant(ONE)
    prepare = Prepare(FIRST, "test", NAMES)
    assert s1.protocol.run_once() == s1.protocol.run_once() == [("s2", prepare), ("s3", prepare)]
    assert s1.receive_replies(s2=Promise(FIRST, TWO)) == []
    assert s1.protocol.missing == ["s3"]
    assert s1.receive_replies(s3=Promise(FIRST, THREE)) == ["s2", "s3"]
    configuration = s1.disk.configuration
    assert configuration is not None
    assert configuration.members == (ONE, TWO, THREE)
    assert s1.disk == BootstrapRecord(FIRST, configuration, FIRST)
    commit = Commit(FIRST, configuration)
    assert s1.protocol.run_once() == [("s2", commit), ("s3", commit)]
    assert s1.protocol.configuration is None, "no other server has adopted it yet"
    s1.receive_replies(s2=AlreadyMember(FIRST, TWO.id, configuration.cluster_id, configuration))
    assert s1.protocol.configuration == configuration


def test_server_acts_on_a_commit_and_forwards_it() -> None:
    configuration = Configuration("c1", "test", (ONE, TWO, THREE))
    s2 = Participant(TWO, BootstrapRecord(FIRST))
    answer = AlreadyMember(FIRST, TWO.id, "c1", configuration)
    assert s2.protocol.heard(Commit(FIRST, configuration)) == s2.protocol.heard(Commit(FIRST, configuration)) == answer
    assert s2.protocol.configuration == configuration
    assert s2.protocol.run_once() == [("s1", Commit(FIRST, configuration)), ("s3", Commit(FIRST, configuration))]
    assert Participant(TWO, s2.disk).protocol.run_once() == s2.protocol.run_once()


def test_commit_of_a_superseded_ballot_is_rejected() -> None:
    configuration = Configuration("c1", "test", (ONE, TWO, THREE))
    s2 = Participant(TWO, BootstrapRecord((5, ONE.id)))
    assert s2.protocol.heard(Commit(FIRST, configuration)) == BallotRejected((5, ONE.id), TWO.id)
    assert s2.protocol.configuration is None
    s1 = Participant(ONE, BootstrapRecord(FIRST, configuration, FIRST))
    s1.receive_replies(s2=BallotRejected((5, ONE.id), TWO.id))
    assert ("s2", Prepare((6, ONE.id), "test", NAMES, initiator="operator")) in s1.protocol.run_once()


def test_only_the_proposer_prepares_and_only_if_bootstrap_is_wanted() -> None:
    s1, s2 = Participant(ONE), Participant(TWO)
    s1.protocol.wanted = False
    assert s1.protocol.run_once() == []
    assert s2.protocol.run_once() == [("s1", BootstrapRequested(TWO.id))]
    assert s1.protocol.heard(BootstrapRequested(TWO.id)) is None
    assert s1.protocol.run_once() == [("s2", Prepare(FIRST, "test", NAMES)), ("s3", Prepare(FIRST, "test", NAMES))]
    s1.receive_replies(s3=Refused(THREE.id, "a reason"))
    assert s1.protocol.heard(BootstrapRequested(TWO.id)) == Refused(ONE.id, "a reason")
    s1.cluster_id = "c9"
    assert s1.protocol.run_once() == []
    belongs = expect(AlreadyMember, s1.protocol.heard(BootstrapRequested(TWO.id)))
    s2.receive_replies(s1=belongs)
    assert "belongs to a cluster already, c9" in s2.protocol.obstacles["s1"]
    s2.receive_replies(s1=structs.replace(belongs, configuration=Configuration("c9", "test", (ONE, TWO))))
    assert s2.protocol.obstacles == {}


def test_single_server_bootstraps_without_messages() -> None:
    s1 = Participant(ONE, names=["s1"])
    assert s1.protocol.run_once() == []
    assert s1.protocol.configuration is not None
    assert s1.protocol.configuration.members == (ONE,)


def test_cluster_without_the_proposer_is_announced_until_it_is_gone() -> None:
    remote = Configuration("c1", "test", (TWO, THREE))
    s1 = Participant(ONE)
    s1.protocol.run_once()
    assert s1.receive_replies(s2=AlreadyMember(FIRST, TWO.id, "c1", remote)) == ["s2", "s3"]
    assert ("s3", Commit(FIRST, remote)) in s1.protocol.run_once()
    assert s1.protocol.configuration is None
    s1.receive_replies(s2=Promise(FIRST, TWO))
    assert ("s3", Prepare((2, ONE.id), "test", NAMES)) in s1.protocol.run_once()


def test_obstacles_name_the_operators_remedy() -> None:
    s1, s2 = Participant(ONE), Participant(TWO)
    s1.protocol.run_once()
    remote = Configuration("c9", "test", (TWO, THREE))
    for _ in range(2):
        s1.receive_replies(s2=AlreadyMember(FIRST, TWO.id, "c9", remote))
        assert "`coordctl operator recover` on s2" in s1.protocol.obstacles["s2"]
        assert "empty" not in s1.protocol.obstacles["s2"], "it may be the only directory with the data"
    s1.receive_replies(s2=Promise(FIRST, THREE))
    assert "resolves to server s3" in s1.protocol.obstacles["s2"]
    for prepare, words in {
        Prepare(FIRST, "other", NAMES): "the same cluster_name",
        Prepare(FIRST, "test", ("s1", "s2")): "the same list",
        Prepare((1, structs.replace(TWO, id=sid("s2", 9)).id), "test", NAMES): "two servers are called s2",
    }.items():
        refusal = expect(Refused, s2.protocol.heard(prepare))
        assert words in refusal.reason
        assert refusal.reason in s2.protocol.obstacles.values()
    assert s2.disk.promised == NO_BALLOT
    expect(Refused, Participant(member(sid("s4"))).protocol.heard(Prepare(FIRST, "test", NAMES)))
    s2.protocol.heard(Prepare(FIRST, "test", NAMES))
    assert s2.protocol.obstacles == {}


def exchange(*servers: Participant, rounds: int = 4) -> bool:
    """Deliver all messages among the first servers of `NAMES`, and return whether any has committed."""
    by_name = dict(zip(NAMES, servers, strict=False))
    for _ in range(rounds):
        for sender in servers:
            for name, message in sender.protocol.run_once():
                if name in by_name and (reply := by_name[name].protocol.heard(message)):
                    sender.protocol.answered(name, reply)
    return any(server.disk.configuration for server in servers)


def three(**options: Any) -> list[Participant]:
    return [Participant(me, **options) for me in (ONE, TWO, THREE)]


@pytest.mark.parametrize("asked", range(3))
@pytest.mark.parametrize("waiting", range(3))
def test_one_server_that_waits_for_an_operator_holds_up_the_others(waiting: int, asked: int) -> None:
    servers = three()
    servers[waiting] = Participant((ONE, TWO, THREE)[waiting], needs_operator=True)
    assert not exchange(*servers)
    servers[asked].protocol.request()
    assert exchange(*servers)


def test_request_names_the_missing_server_and_does_not_survive_a_restart() -> None:
    servers = three(needs_operator=True)
    servers[1].protocol.request()
    assert not exchange(*servers[:2])
    assert servers[1].protocol.missing == ["s3"]
    restarted = [Participant(me, s.disk, needs_operator=True) for me, s in zip((ONE, TWO, THREE), servers, strict=True)]
    assert not exchange(*restarted)


@pytest.mark.parametrize("asked", range(3))
@pytest.mark.parametrize("informed", range(3))
def test_server_that_has_heard_of_a_cluster_needs_force_even_after_a_restart(informed: int, asked: int) -> None:
    servers = three()
    servers[informed].protocol.hear_of("c9")
    servers[informed] = Participant((ONE, TWO, THREE)[informed], servers[informed].disk)
    servers[asked].protocol.request()
    assert not exchange(*servers)
    assert any("has heard of a cluster named test, c9" in text for text in servers[asked].protocol.obstacles.values())
    servers[asked].protocol.request(force=True)
    assert exchange(*servers)


def test_force_ends_when_the_operator_stops_waiting() -> None:
    servers = three()
    servers[1].protocol.hear_of("c9")
    servers[1].protocol.request(force=True)
    assert not exchange(*servers[:2], rounds=8)
    assert not exchange(*servers)


def test_promise_is_withdrawn_by_a_server_that_hears_of_a_cluster() -> None:
    servers = three()
    exchange(*servers[:2])
    servers[1].protocol.hear_of("c9")
    assert not exchange(*servers)


ACL = InitialAcl("management", tokens=(Token("agent", "secret", "{}", "{}"),))


def unreadable() -> InitialAcl:
    raise ConfigError("the file is empty")


@pytest.mark.parametrize("odd", [0, 2])
@pytest.mark.parametrize(
    ("read_acl", "reason"),
    [
        (lambda: None, "lacks it"),
        (lambda: ACL._replace(management_secret="other"), "differ in initial_acl.management_token_file"),
        (lambda: ACL._replace(allows_by_default=True), "differ in initial_acl.default_policy"),
        (lambda: ACL._replace(tokens=()), "differ in initial_acl.tokens"),
        (unreadable, "the file is empty"),
    ],
)
def test_servers_must_have_the_same_access_control(odd: int, read_acl: Any, reason: str) -> None:
    servers = three(read_acl=lambda: ACL, level=15)
    servers[odd] = Participant((ONE, TWO, THREE)[odd], read_acl=read_acl, level=15)
    assert not exchange(*servers)
    assert all(reason in "".join(server.protocol.obstacles.values()) for server in servers)


def test_committed_server_needs_no_token_files() -> None:
    servers = three(read_acl=lambda: ACL, level=15)
    assert exchange(*servers, rounds=1)
    restarted = [Participant(me, s.disk, read_acl=unreadable) for me, s in zip((ONE, TWO, THREE), servers, strict=True)]
    exchange(*restarted)
    assert {server.protocol.entries for server in restarted} == {servers[0].disk.entries}
    assert all(server.protocol.configuration for server in restarted)


@pytest.mark.parametrize(
    "bug",
    [
        Edit("coordd.server.bootstrap.protocol:conclude", "all(name in answers for name in others)", "answers"),
        Edit("coordd.server.bootstrap.protocol:handle_prepare", "if ballot < record.promised:", "if False:"),
    ],
)
def test_runs_find_planted_bugs(bug: Edit) -> None:
    with planted(bug), pytest.raises(AssertionError, match="two clusters"):
        list(map(run, range(300)))
