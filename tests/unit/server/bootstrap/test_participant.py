"""Tests the messages between bootstrapping servers, their retries, and the obstacles that they report."""

from collections.abc import Sequence

import pytest
from msgspec import structs

from coordd.errors import DiskFullError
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

    def __init__(self, me: Member, record: BootstrapRecord | None = None, names: Sequence[str] = NAMES) -> None:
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
        )
        self.protocol.wanted = True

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
        run(seed)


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
    assert ("s2", Prepare((6, ONE.id), "test", NAMES)) in s1.protocol.run_once()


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
