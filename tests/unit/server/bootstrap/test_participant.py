"""What founding servers say to each other, when it is repeated, and what keeps them from founding a cluster."""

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
from tests.unit.server.bootstrap.runs import run
from tests.unit.server.builders import expect, sid
from tests.unit.server.support import member

ONE, TWO, THREE = (member(sid(name)) for name in ("s1", "s2", "s3"))
NAMES = ("s1", "s2", "s3")
FIRST = (1, ONE.id)


class Host:
    """A server with its disk."""

    def __init__(self, me: Member, record: BootstrapRecord | None = None, names: Sequence[str] = NAMES) -> None:
        self.disk = record or BootstrapRecord()
        self.full = False
        self.cluster_id = ""
        self.talk = BootstrapParticipant(
            me=me,
            cluster_name="test",
            names=names,
            record=self.disk,
            write=self._write,
            cluster_id=lambda: self.cluster_id,
        )
        self.talk.wanted = True

    def _write(self, record: BootstrapRecord) -> None:
        if self.full:
            raise DiskFullError("no space left")
        self.disk = record

    def answers(self, **answers: BootstrapReply) -> list[str]:
        """To whom something is said at once."""
        return [name for by, answer in answers.items() for name, _ in self.talk.answered(by, answer)]


@pytest.mark.parametrize("seeds", [range(0, 150), range(150, 300)])
def test_rule_77_servers_found_one_cluster_whatever_happens_meanwhile(seeds: range) -> None:
    """`python -m tests.unit.server.bootstrap.runs` has more seeds."""
    for seed in seeds:
        run(seed)


def test_rule_77_a_promise_is_on_disk_before_it_is_given() -> None:
    two = Host(TWO)
    assert two.talk.heard(Prepare(FIRST, "test", NAMES)) == Promise(FIRST, TWO)
    assert two.disk.promised == FIRST
    two.full = True
    assert isinstance(two.talk.heard(Prepare((2, ONE.id), "test", NAMES)), Refused)


def test_proposer_repeats_prepare_until_all_answer_and_then_commits() -> None:
    one = Host(ONE)
    question = Prepare(FIRST, "test", NAMES)
    assert one.talk.turn() == one.talk.turn() == [("s2", question), ("s3", question)]
    assert one.answers(s2=Promise(FIRST, TWO)) == []
    assert one.talk.missing == ["s3"]
    assert one.answers(s3=Promise(FIRST, THREE)) == ["s2", "s3"]
    configuration = one.disk.configuration
    assert configuration is not None
    assert configuration.members == (ONE, TWO, THREE)
    assert one.disk == BootstrapRecord(FIRST, configuration, FIRST)
    found = Commit(FIRST, configuration)
    assert one.talk.turn() == [("s2", found), ("s3", found)]
    assert one.talk.configuration is None, "nobody would vote for it yet"
    one.answers(s2=AlreadyMember(FIRST, TWO.id, configuration.cluster_id, configuration))
    assert one.talk.configuration == configuration


def test_server_acts_on_a_commit_and_forwards_it() -> None:
    configuration = Configuration("c1", "test", (ONE, TWO, THREE))
    two = Host(TWO, BootstrapRecord(FIRST))
    answer = AlreadyMember(FIRST, TWO.id, "c1", configuration)
    assert two.talk.heard(Commit(FIRST, configuration)) == two.talk.heard(Commit(FIRST, configuration)) == answer
    assert two.talk.configuration == configuration
    assert two.talk.turn() == [("s1", Commit(FIRST, configuration)), ("s3", Commit(FIRST, configuration))]
    assert Host(TWO, two.disk).talk.turn() == two.talk.turn()


def test_a_server_that_has_promised_itself_to_another_ballot_says_so() -> None:
    configuration = Configuration("c1", "test", (ONE, TWO, THREE))
    two = Host(TWO, BootstrapRecord((5, ONE.id)))
    assert two.talk.heard(Commit(FIRST, configuration)) == BallotRejected((5, ONE.id), TWO.id)
    assert two.talk.configuration is None
    one = Host(ONE, BootstrapRecord(FIRST, configuration, FIRST))
    one.answers(s2=BallotRejected((5, ONE.id), TWO.id))
    assert ("s2", Prepare((6, ONE.id), "test", NAMES)) in one.talk.turn()


def test_only_the_proposer_prepares_and_only_if_bootstrap_is_wanted() -> None:
    one, two = Host(ONE), Host(TWO)
    one.talk.wanted = False
    assert one.talk.turn() == []
    assert two.talk.turn() == [("s1", BootstrapRequested(TWO.id))]
    assert one.talk.heard(BootstrapRequested(TWO.id)) is None
    assert one.talk.turn() == [("s2", Prepare(FIRST, "test", NAMES)), ("s3", Prepare(FIRST, "test", NAMES))]
    one.answers(s3=Refused(THREE.id, "a reason"))
    assert one.talk.heard(BootstrapRequested(TWO.id)) == Refused(ONE.id, "a reason")
    one.cluster_id = "c9"
    assert one.talk.turn() == []
    belongs = expect(AlreadyMember, one.talk.heard(BootstrapRequested(TWO.id)))
    two.answers(s1=belongs)
    assert "belongs to a cluster already, c9" in two.talk.obstacles["s1"]
    two.answers(s1=structs.replace(belongs, configuration=Configuration("c9", "test", (ONE, TWO))))
    assert two.talk.obstacles == {}


def test_a_server_alone_needs_no_answer() -> None:
    one = Host(ONE, names=["s1"])
    assert one.talk.turn() == []
    assert one.talk.configuration is not None
    assert one.talk.configuration.members == (ONE,)


def test_cluster_without_the_proposer_is_announced_until_it_is_gone() -> None:
    remote = Configuration("c1", "test", (TWO, THREE))
    one = Host(ONE)
    one.talk.turn()
    assert one.answers(s2=AlreadyMember(FIRST, TWO.id, "c1", remote)) == ["s2", "s3"]
    assert ("s3", Commit(FIRST, remote)) in one.talk.turn()
    assert one.talk.configuration is None
    one.answers(s2=Promise(FIRST, TWO))
    assert ("s3", Prepare((2, ONE.id), "test", NAMES)) in one.talk.turn()


def test_what_an_operator_must_do_is_said() -> None:
    one, two = Host(ONE), Host(TWO)
    one.talk.turn()
    remote = Configuration("c9", "test", (TWO, THREE))
    for _ in range(2):
        one.answers(s2=AlreadyMember(FIRST, TWO.id, "c9", remote))
        assert "`coordctl operator recover` on s2" in one.talk.obstacles["s2"]
        assert "empty" not in one.talk.obstacles["s2"], "it may be the only folder with the data"
    one.answers(s2=Promise(FIRST, THREE))
    assert "resolves to server s3" in one.talk.obstacles["s2"]
    for question, words in {
        Prepare(FIRST, "other", NAMES): "the same cluster_name",
        Prepare(FIRST, "test", ("s1", "s2")): "the same list",
        Prepare((1, structs.replace(TWO, id=sid("s2", 9)).id), "test", NAMES): "two servers are called s2",
    }.items():
        refusal = expect(Refused, two.talk.heard(question))
        assert words in refusal.reason
        assert refusal.reason in two.talk.obstacles.values()
    assert two.disk.promised == NO_BALLOT
    expect(Refused, Host(member(sid("s4"))).talk.heard(Prepare(FIRST, "test", NAMES)))
    two.talk.heard(Prepare(FIRST, "test", NAMES))
    assert two.talk.obstacles == {}


@pytest.mark.parametrize(
    "fault",
    [
        Edit("coordd.server.bootstrap.protocol:conclude", "all(name in answers for name in others)", "answers"),
        Edit("coordd.server.bootstrap.protocol:handle_prepare", "if ballot < record.promised:", "if False:"),
    ],
)
def test_runs_find_planted_bugs(fault: Edit) -> None:
    with planted(fault), pytest.raises(AssertionError):
        list(map(run, range(300)))
