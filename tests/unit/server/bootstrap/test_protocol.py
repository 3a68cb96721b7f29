"""Tests that bootstrap forms exactly one cluster in every order of events, and that the search finds planted bugs."""

from pathlib import Path

import msgspec
import pytest
from crc32c import crc32c

from coordd.errors import DamagedError
from coordd.messages.bootstrap import NO_BALLOT, AlreadyMember, BallotRejected, Promise, Terms
from coordd.server.bootstrap.protocol import InitialLog, commit, conclude, handle_prepare, prepare
from coordd.storage.bootstrap import BootstrapRecord, read_bootstrap, write_bootstrap
from coordd.types import Configuration, Member
from tests.correctness.sim.mutation import Edit, planted
from tests.support.server.builders import sid
from tests.support.server.harness import member
from tests.unit.server.bootstrap.search import Bounds, search

AGREEMENT = "coordd.server.bootstrap.protocol:"
ONE, TWO, THREE = (member(sid(name)) for name in ("s1", "s2", "s3"))
BALLOT = (1, ONE.id)


def cluster_of(members: tuple[Member, ...], level: int = 1) -> InitialLog:
    return InitialLog(Configuration("c1", "test", members), (bytes([level]),))


def committed(value: InitialLog) -> BootstrapRecord:
    return BootstrapRecord(BALLOT, value.configuration, BALLOT, value.entries)


@pytest.mark.slow
@pytest.mark.parametrize(
    "bounds", [Bounds(3, 3, 0), Bounds(3, 2, 1), Bounds(4, 2, 0), Bounds(3, 1, 1, replacements_differ=True)]
)
def test_rule_77_every_order_of_events_bootstraps_exactly_one_cluster(bounds: Bounds) -> None:
    wrong, path, _ = search(bounds)
    assert wrong is None, path


@pytest.mark.slow
@pytest.mark.parametrize(
    "bug",
    [
        Edit(AGREEMENT + "conclude", "all(name in answers for name in others)", "answers"),
        Edit(AGREEMENT + "handle_prepare", "if ballot < record.promised:", "if False:"),
        Edit(AGREEMENT + "commit", "ballot != record.promised or", ""),
        Edit(AGREEMENT + "conclude", "if foreign:", "if False:"),
        Edit(AGREEMENT + "conclude", "min(promise", "max(promise"),
        Edit(AGREEMENT + "conclude", "promise.terms.acl != me.terms.acl", "False"),
        Edit(AGREEMENT + "conclude", "InitialLog(a.configuration, a.entries)", "InitialLog(a.configuration)"),
    ],
    ids=[
        *("majority suffices", "last prepare wins", "old ballot counts", "existing members are ignored"),
        *("highest level", "access control differs", "entries are not forwarded"),
    ],
)
def test_search_finds_planted_bugs(bug: Edit) -> None:
    with planted(bug):
        wrong = search(Bounds(3, 2, 1))[0] or search(Bounds(3, 1, 1, replacements_differ=True))[0]
    assert wrong


def test_promise_yields_only_to_a_higher_ballot() -> None:
    record, reply = handle_prepare(BootstrapRecord(), TWO, "", BALLOT, Terms())
    assert reply == Promise(BALLOT, TWO)
    assert handle_prepare(record, TWO, "", NO_BALLOT, Terms()) == (record, BallotRejected(BALLOT, TWO.id))
    higher, _ = handle_prepare(record, TWO, "", (2, ONE.id), Terms())
    assert higher.promised == (2, ONE.id)


def test_cluster_member_reports_its_cluster_and_makes_no_promise() -> None:
    record = committed(cluster_of((ONE, TWO)))
    assert handle_prepare(record, TWO, "c1", (5, ONE.id), Terms()) == (
        record,
        AlreadyMember((5, ONE.id), TWO.id, "c1", record.configuration, record.entries),
    )


def test_proposer_uses_a_higher_ballot_than_it_has_used_or_seen() -> None:
    assert prepare(BootstrapRecord((3, ONE.id)), ONE.id, (7, TWO.id)).promised == (8, ONE.id)
    assert prepare(BootstrapRecord((3, ONE.id)), ONE.id, NO_BALLOT).promised == (4, ONE.id)


def test_first_commit_is_final() -> None:
    first, second = cluster_of((ONE, TWO, THREE)), InitialLog(Configuration("c2", "test", (ONE, TWO)))
    record = commit(BootstrapRecord(BALLOT), TWO.id, BALLOT, first)
    assert record == committed(first)
    assert commit(record, TWO.id, BALLOT, second) is None
    assert commit(BootstrapRecord(BALLOT), TWO.id, BALLOT, cluster_of((ONE, THREE))) is None


def test_existing_cluster_is_not_bootstrapped_again() -> None:
    remote = cluster_of((TWO, THREE))
    answers: dict[str, Promise | AlreadyMember] = {
        "s2": AlreadyMember(BALLOT, TWO.id, "c1", *remote),
        "s3": Promise(BALLOT, THREE),
    }
    assert conclude(BootstrapRecord(BALLOT), Promise(BALLOT, ONE), answers, ["s2", "s3"], cluster_of) == remote
    answers["s2"] = AlreadyMember(BALLOT, TWO.id, "c1", None)
    assert conclude(BootstrapRecord(BALLOT), Promise(BALLOT, ONE), answers, ["s2", "s3"], cluster_of) is None


# --- on disk ---------------------------------------------------------------------------------------------------------


def test_promise_is_read_again_by_the_same_incarnation(tmp_path: Path) -> None:
    assert read_bootstrap(tmp_path, ONE.id) == BootstrapRecord()
    record = committed(cluster_of((ONE, TWO)))
    write_bootstrap(tmp_path, ONE.id, record)
    assert read_bootstrap(tmp_path, ONE.id) == record
    assert read_bootstrap(tmp_path, sid("s1", 2)) == BootstrapRecord()


@pytest.mark.parametrize("entries", [(), (b"entry",)])
def test_previous_release_accepts_the_file_unless_it_has_entries(tmp_path: Path, entries: tuple[bytes, ...]) -> None:
    """That release ignores unknown fields, and its checksum covers the server and the record."""
    record = BootstrapRecord(BALLOT, cluster_of((ONE, TWO)).configuration, BALLOT, entries, heard_of="c9")
    write_bootstrap(tmp_path, ONE.id, record)
    assert read_bootstrap(tmp_path, ONE.id) == record
    file = msgspec.json.decode((tmp_path / "founding.json").read_bytes())
    assert list(file["record"]) == ["promised", "configuration", "told"]
    checksum = f"{crc32c(msgspec.json.encode((file['server'], file['record']))):08x}"
    assert (checksum == file["checksum"]) is (not entries)


def test_damaged_promise_does_not_count(tmp_path: Path) -> None:
    write_bootstrap(tmp_path, ONE.id, BootstrapRecord(BALLOT))
    path = tmp_path / "founding.json"
    path.write_bytes(path.read_bytes().replace(b"1,", b"2,", 1))
    with pytest.raises(DamagedError, match="empty directory"):
        read_bootstrap(tmp_path, ONE.id)
