"""A point-in-time restore keeps cross-group transactions atomic, wherever each log ends."""

import io
from pathlib import Path
from tempfile import mkdtemp

import pytest
from msgspec.structs import replace

from coordd.backups.archive_file import Archive, read
from coordd.backups.log_file import BackupLog, Start, complete_until, log_of, mark_of
from coordd.backups.point_in_time import Moment, RootCommits, state_at
from coordd.client.transactions import put
from coordd.errors import InvalidError, NotFoundError
from coordd.messages.command import DecideTransaction, KvPut, PrepareTransaction
from coordd.messages.groups import MoveKeys, RemoveGroup
from coordd.messages.keyspace import SetHistory
from coordd.messages.mirror import YieldKeys
from coordd.messages.two_phase import ForgetCommits, ResolveIntent
from tests.support.state.harness import StateHarness
from tests.unit.backups.support import saved
from tests.unit.state.raft_groups import ADD, PREFIX, clusters, decision, move, prepare

pytestmark = pytest.mark.slow


class Backup:
    """A cluster's backup, and its log from then on."""

    def __init__(self, state: StateHarness, file: Path) -> None:
        self.state, self.file, self.first, self._logged = state, file, state.index, len(state.log)
        saved(state.machine, file)

    def write_log(self, entries: int | None = None) -> None:
        log = BackupLog(log_of(self.file), Start(self.first, 1, "c1"))
        log.append(self.state.log[self._logged :][:entries], 0)
        log.close()

    def archive_at(self, index: int, commits: RootCommits, group: str = "") -> Archive:
        archive = read(io.BytesIO(self.file.read_bytes()), io.BytesIO())
        work = Path(mkdtemp(dir=self.file.parent))
        return state_at(Moment(index=index), self.file, archive, work, io.BytesIO(), commits, group)

    def names_at(self, index: int, commits: RootCommits, group: str = "") -> set[str]:
        return {key.removeprefix("metrics/") for key, _ in self.archive_at(index, commits, group).values()}


@pytest.fixture
def backups(tmp_path: Path) -> tuple[Backup, Backup]:
    """Return backups after which a and b commit, but are resolved in reverse order, and c aborts."""
    root, group = clusters()
    both = Backup(root, tmp_path / "root.snap"), Backup(group, tmp_path / "group.snap")
    resolutions = [ResolveIntent("c")]
    group.run(PrepareTransaction("c", (put("metrics/c", ""),)))
    for name in "ab":
        prepared = group.run(PrepareTransaction(name, (put(f"metrics/{name}", ""),))).index
        shard_map = root.machine.two_phase.shard_map_index
        decided = root.run(DecideTransaction(name, 1, shard_map, (("metrics", prepared),), (put(name, ""),), (0,)))
        resolutions.append(ResolveIntent(name, prepared, decided.index))
    for resolution in reversed(resolutions):
        group.done(resolution)
    root.done(ForgetCommits("metrics", ("a", "b")))
    both[0].write_log()
    return both


def test_group_has_exactly_the_commits_of_the_root(backups: tuple[Backup, Backup]) -> None:
    root, group = backups
    group.write_log()
    for root_index, expected in enumerate((set(), {"a"}, {"a", "b"}, {"a", "b"}), root.first):
        commits = RootCommits()
        assert root.names_at(root_index, commits) == expected
        for group_index in range(group.first, group.state.index + 1):
            assert group.names_at(group_index, commits, "metrics") == expected, (root_index, group_index)


def test_group_log_that_lacks_a_committed_intent_is_refused(backups: tuple[Backup, Backup]) -> None:
    root, group = backups
    group.write_log(entries=2)
    commits = RootCommits()
    root.names_at(root.state.index, commits)
    with pytest.raises(InvalidError, match="choose an earlier moment"):
        group.names_at(group.first + 2, commits, "metrics")


def test_group_with_an_older_backup_has_the_commits_in_the_backup_of_the_root(
    backups: tuple[Backup, Backup], tmp_path: Path
) -> None:
    root, group = backups
    group.state.done(ResolveIntent("d", prepare(group.state, "d", put("metrics/d", "")), root.state.index + 9))
    group.write_log()
    later, commits = Backup(root.state, tmp_path / "later.snap"), RootCommits()
    assert later.names_at(later.first, commits) == group.names_at(group.first, commits, "metrics") == {"a", "b"}


def test_group_with_an_older_backup_has_an_unresolved_commit(tmp_path: Path) -> None:
    root, state = clusters()
    group = Backup(state, tmp_path / "group.snap")
    prepared = (("metrics", prepare(state, "a", put("metrics/a", ""))),)
    root.run(DecideTransaction("a", 1, root.machine.two_phase.shard_map_index, prepared, (put("a", ""),), (0,)))
    group.write_log()
    later, commits = Backup(root, tmp_path / "root.snap"), RootCommits()
    assert later.names_at(later.first, commits) == group.names_at(group.first, commits, "metrics") == {"a"}


def test_only_the_intent_that_the_root_decided_on_commits(backups: tuple[Backup, Backup]) -> None:
    root, group = backups
    duplicate = prepare(group.state, "a", put("metrics/again", ""))
    # A root cluster that was recovered from quorum loss may use an index again.
    group.state.done(ResolveIntent("d", prepare(group.state, "d", put("metrics/d", "")), root.state.index))
    group.write_log()
    commits = RootCommits()
    assert root.names_at(root.state.index, commits) == group.names_at(duplicate, commits, "metrics") == {"a", "b"}


def test_duplicate_intent_aborts_if_the_commit_is_only_in_the_roots_backup(tmp_path: Path) -> None:
    root, group = clusters()
    prepared = prepare(group, "a", put("metrics/a", ""))
    decided = root.run(replace(decision(root, id="a"), prepared=(("metrics", prepared),))).index
    group.done(ResolveIntent("a", prepared, decided))
    root_backup, group_backup = Backup(root, tmp_path / "root.snap"), Backup(group, tmp_path / "group.snap")
    root.done(ForgetCommits("metrics", ("a",)))
    duplicate = prepare(group, "a", put("metrics/again", ""))
    root_backup.write_log()
    group_backup.write_log()
    commits = RootCommits()
    root_backup.names_at(root.index, commits)
    assert group_backup.names_at(duplicate, commits, "metrics") == {"a"}


@pytest.mark.parametrize("forgotten", [(), ("saved", "logged")])
def test_group_needs_no_intent_of_a_removed_group_with_its_name(tmp_path: Path, forgotten: tuple[str, ...]) -> None:
    state, _ = clusters()
    state.run(decision(state, id="saved"))
    root = Backup(state, tmp_path / "root.snap")
    decided = state.run(decision(state, id="logged")).index
    state.done(RemoveGroup("metrics", lost=True))
    state.run(ForgetCommits("metrics", forgotten))
    added = state.done(ADD).index
    state.run(replace(decision(state, id="new"), prepared=(("metrics", 3),)))
    root.write_log()
    for index, needed in ((decided, {"metrics": 7}), (added, {}), (state.index, {"metrics": 3})):
        commits = RootCommits()
        root.names_at(index, commits)
        assert commits.prepared == needed


def test_later_abort_does_not_disqualify_a_backup(tmp_path: Path) -> None:
    state, _ = clusters()
    root, commits = Backup(state, tmp_path / "root.snap"), RootCommits()
    state.run(replace(decision(state), errors=((0, "conflict", "no"),)))
    state.run(decision(state, id="u"))
    root.write_log()
    root.names_at(root.first, commits)
    assert not commits.has_later_decision("metrics", log_of(root.file), state.index - 1)
    assert commits.has_later_decision("metrics", log_of(root.file), state.index)


def test_moment_during_a_handover_of_keys_is_refused(tmp_path: Path) -> None:
    root, _ = clusters()
    backup = Backup(root, tmp_path / "root.snap")
    root.run(SetHistory(first_use=True))
    moved = root.done(MoveKeys("more/", "metrics")).index
    backup.write_log()
    backup.names_at(moved - 1, RootCommits())
    with pytest.raises(NotFoundError, match=f"being handed over to metrics: choose index {moved - 1}"):
        backup.names_at(moved, RootCommits())


def test_group_has_the_keys_that_the_root_assigns_to_it(tmp_path: Path) -> None:
    """The clocks of two logs can differ by more than a move takes."""
    states = clusters()
    states[1].done(KvPut("metrics/a", b""))
    root, group = Backup(states[0], tmp_path / "root.snap"), Backup(states[1], tmp_path / "group.snap")
    move(group.state, root.state, "metrics", "main")
    root.state.done(KvPut("metrics/b", b""))
    move(root.state, group.state, "main", "metrics")
    root.write_log()
    group.write_log()
    for root_index, expected in ((root.first, {"a"}), (root.state.index, {"a", "b"})):
        commits = RootCommits()
        root.names_at(root_index, commits)
        for group_index in range(group.first, group.state.index + 1):
            assert group.names_at(group_index, commits, "metrics") == expected, (root_index, group_index)


def test_group_backup_that_can_not_reach_its_keys_is_refused(tmp_path: Path) -> None:
    states = clusters()
    root = Backup(states[0], tmp_path / "root.snap")
    move(states[1], states[0], "metrics", "main")
    group = Backup(states[1], tmp_path / "group.snap")
    move(*states, "main", "metrics")
    root.write_log()
    group.write_log(entries=1)
    for root_index in (root.first, root.state.index):
        commits = RootCommits()
        root.names_at(root_index, commits)
        with pytest.raises(NotFoundError, match="metrics/ were moving to or from metrics: choose"):
            group.names_at(group.first, commits, "metrics")


def test_refused_claim_does_not_end_the_replay(tmp_path: Path) -> None:
    states = clusters()
    root, group = Backup(states[0], tmp_path / "root.snap"), Backup(states[1], tmp_path / "group.snap")
    group.state.refused(YieldKeys(PREFIX, "main", 9, "id-of-main", ""))
    group.state.done(KvPut("metrics/a", b""))
    group.state.done(MoveKeys(PREFIX, "main"))
    group.state.refused(YieldKeys(PREFIX, "main", 0, "id-of-main", ""))
    group.write_log()
    commits = RootCommits()
    root.names_at(root.first, commits)
    assert group.archive_at(group.state.index, commits, "metrics").meta.index == group.state.index


def test_completeness_mark_counts_only_if_intact_and_within_the_log(tmp_path: Path) -> None:
    path = tmp_path / "a.log"
    log = BackupLog(path, Start(7, 1, "c1"))
    assert complete_until(path, 7) == 0
    log.mark_complete(500)
    log.mark_complete(0)
    log.close()
    assert [complete_until(path, last) for last in (6, 7, 8)] == [0, 500, 500]
    content = mark_of(path).read_bytes()
    for damaged in (b"", content[:-1], content + b"x", *(_flipped(content, at) for at in range(len(content)))):
        mark_of(path).write_bytes(damaged)
        assert complete_until(path, 7) == 0


def _flipped(content: bytes, at: int) -> bytes:
    return content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]
