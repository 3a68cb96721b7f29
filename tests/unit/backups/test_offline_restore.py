"""Tests building a data directory from a backup."""

import io
import os
import pwd
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from coordd.access.sealing import first_token
from coordd.backups import offline_restore, point_in_time
from coordd.backups.archive_file import Archive, ArchiveWriter, GroupArchive
from coordd.backups.log_file import LoggedEntry
from coordd.backups.offline_restore import check, first_index, read_settings, restore
from coordd.backups.with_groups import Backup
from coordd.errors import ConflictError, CoorddError, DamagedError, DeniedError, DiskFullError, InUseError
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.acl import AclSetToken
from coordd.messages.entry import CommandHeader, encode_command
from coordd.messages.keyspace import SetHistory
from coordd.messages.query import KvGet
from coordd.messages.timeline import ListTimeline, Timeline
from coordd.server.settings import ServerSettings
from coordd.state.backups import loading
from coordd.state.machine import Machine
from coordd.storage.log_store import LogStore
from tests.support.small_disk import small_disk
from tests.support.state.exported import export_of
from tests.support.state.harness import SECOND, StateHarness, checksums, hashed

pytestmark = pytest.mark.slow

ROOT = "0b9d6c3e-54f1-4a7e-9c28-e3d1f7a65b40"
NOW = 1_800_000_000 * SECOND
YEAR = 365 * 86_400 * SECOND


def lost_state(level: int = levels.SUPPORTED) -> StateHarness:
    state = StateHarness(level=level)
    state.time = time.time_ns()
    state.done(c.KvPut("a", b"1"))
    return state


def backup_of(state: StateHarness, *, whole: bool = True, groups: tuple[GroupArchive, ...] = ()) -> Backup:
    writer = ArchiveWriter(io.BytesIO())
    writer.groups = groups
    with closing(export_of(state.machine, whole=whole)) as export:
        while chunk := export.next():
            writer.add(chunk, other=export.other)
    return Backup(writer.unpacked(export.info))


def settings_in(directory: Path, extra: str = "") -> ServerSettings:
    file = directory / "server.toml"
    file.touch(0o600)
    file.write_text(
        f'name = "s1"\ncluster_name = "prod"\ndata_dir = "{directory}/data"\njoin = ["s1"]\nsecret = "{ROOT}{ROOT}"\n'
        f'raft_address = "0.0.0.0:8300"\nclient_address = "0.0.0.0:8301"\n{extra}'
    )
    return read_settings(file)


@contextmanager
def restored_state(settings: ServerSettings) -> Iterator[StateHarness]:
    with closing(LogStore.open(settings.data_dir, settings.name)) as store, closing(StateHarness()) as state:
        assert "0.0.0.0" not in repr(store.base.configuration)
        state.machine.close()
        state.machine = Machine.open(str(settings.data_dir / store.base.state_file))
        state.time, state.term = state.machine.state_time, store.base.term
        assert state.machine.verify()
        assert state.machine.applied == store.base.index
        assert state.value(KvGet("a")).pairs[0].value == b"1"
        yield state


@pytest.mark.parametrize("level", [levels.FIRST, 4, 12, levels.SUPPORTED])
@pytest.mark.parametrize("whole", [True, False])
def test_holders_lose_their_locks_after_a_delay(tmp_path: Path, level: int, whole: bool) -> None:
    lost, settings = lost_state(level), settings_in(tmp_path)
    if level >= SetHistory.introduced:
        lost.done(SetHistory())
    old = lost.grant(c.LockAcquire("job", lost.session("holder")))
    lost.grant(c.LockAcquire("job", lost.session("waiter"), 60_000))
    lost.done(c.KvPut("leader", b"", acquire="holder"))
    lost.node()
    lost.done(c.KvPut("ephemeral", b"", acquire=lost.session("on-node", node="n1", behavior="delete")))
    restore(settings, backup_of(lost, whole=whole), "")
    with restored_state(settings) as state:
        assert state.machine.feature_level == max(level, levels.STORED_PASSWORD_SALT)
        assert not state.value(KvGet("ephemeral")).pairs
        take_key, take_lock = c.KvPut("leader", b"", acquire=state.session("next")), c.LockAcquire("job", "next")
        state.refused(take_key)
        assert not whole or not state.grant(take_lock).token
        state.tick(60)
        state.done(take_key)
        assert state.grant(take_lock).token > old.token


def test_group_above_the_level_of_its_root_cluster_is_restored(tmp_path: Path) -> None:
    """A group's leader raises an old level automatically, while a leader of 0.9 may still hold the root cluster."""
    group, settings = lost_state(), settings_in(tmp_path)
    date = group.time + YEAR
    group.done(c.KvPut("g/ttl", b"x", ttl_ms=60_000, expires_at=date))
    root = backup_of(lost_state(levels.KEY_EXPIRY - 1), groups=(GroupArchive("g", "id", ("g/",), size=1),))
    restore(settings, Backup(root.first, {"g": backup_of(group).first}), "")
    with restored_state(settings) as state:
        assert state.value(KvGet("g/ttl", with_expiry=True)).expires_at == date


def test_initial_acl_secures_a_backup_without_access_control(tmp_path: Path) -> None:
    (token := tmp_path / "root.token").touch(0o600)
    token.write_text(ROOT)
    settings, lost = settings_in(tmp_path, f'[initial_acl]\nmanagement_token_file = "{token}"'), lost_state()
    assert "[initial_acl] enables it" in restore(settings, backup_of(lost), "").warnings[0]
    with restored_state(settings) as state:
        assert state.authorizer(ROOT).unrestricted
        assert not state.authorizer("").allows("key", "a", "read")


def test_only_a_valid_management_token_is_accepted() -> None:
    lost = lost_state()
    lost.done(first_token("root", ROOT, ""))
    lost.done(AclSetToken("restricted", hashed("restricted")))
    lost.done(AclSetToken("expired", hashed("expired"), management=True, expires=lost.time + 1))
    check(backup := backup_of(lost), ROOT)
    for token in ("", "unknown", "restricted", "expired"):
        with pytest.raises(DeniedError):
            check(backup, token)


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"group_of": "prod"}, "only the keys of the group"),
        ({"groups": (GroupArchive("metrics", "id", ("metrics/",)),)}, "partial backup"),
        ({"feature_level": levels.SUPPORTED + 1}, "later version"),
    ],
)
def test_unusable_backup_changes_nothing(tmp_path: Path, fields: dict[str, Any], text: str) -> None:
    meta = replace(backup_of(lost_state()).first.meta, **fields)
    with pytest.raises(CoorddError, match=text):
        restore(settings_in(tmp_path), Backup(Archive(meta, io.BytesIO())), "")
    assert not (tmp_path / "data").exists()


def test_only_a_stopped_server_that_never_joined_is_replaced(tmp_path: Path) -> None:
    settings, backup = settings_in(tmp_path), backup_of(lost_state())
    offline_restore.own_key_pair(settings)
    with closing(LogStore.open(settings.data_dir, "s1")), pytest.raises(InUseError):
        restore(settings, backup, "")
    assert "every client has full access" in restore(settings, backup, "").warnings[0]
    for lost_file in ("lock", "identity.json", "high_water", "raft.db"):
        (settings.data_dir / lost_file).unlink()
        before = checksums(settings.data_dir)
        with pytest.raises(ConflictError, match="already has"):
            restore(settings, backup, "")
        assert checksums(settings.data_dir) == before


def test_interrupted_build_blocks_the_server_and_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup, rename = backup_of(lost_state()), Path.rename
    crashes: list[Path] = []

    def copy_as_after_a_kill(*_: object) -> None:
        crashes.append(tmp_path / str(len(crashes)))
        shutil.copytree(tmp_path / "data", crashes[-1] / "data")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", lambda path, target: copy_as_after_a_kill() or rename(path, target))
        restore(settings_in(tmp_path), backup, "", copy_as_after_a_kill)
    assert len(crashes) >= 5
    for settings in map(settings_in, crashes):
        with pytest.raises(DamagedError, match=r"was interrupted: repeat its command$"):
            LogStore.open(settings.data_dir, "s1")
        restore(settings, backup, "")
        assert len(list(settings.data_dir.glob("**/state-*.db"))) == 1
        with restored_state(settings):
            pass


@pytest.mark.needs("root")
@pytest.mark.parametrize("is_owned", [False, True])
def test_mount_point_is_filled_for_the_daemons_user(monkeypatch: pytest.MonkeyPatch, is_owned: bool) -> None:
    user, large = pwd.getpwnam("nobody"), lost_state()
    monkeypatch.setattr(offline_restore, "_SERVICE_USER", "root" if is_owned else "nobody")
    for number in range(40):
        large.done(c.KvPut(str(number), bytes(400_000)))
    with tempfile.TemporaryDirectory() as parent, small_disk(Path(parent, "data"), 8) as disk:
        Path(parent).chmod(0o755)
        (disk / "lost+found").mkdir()
        if is_owned:
            os.chown(disk, user.pw_uid, user.pw_gid)
        settings = settings_in(Path(parent))
        with pytest.raises(DiskFullError):
            restore(settings, backup_of(large), "")
        assert {path.name for path in disk.iterdir()} == {"lost+found", "server.key"}
        restore(settings, backup_of(lost_state()), "")
        (disk / "lost+found").rmdir()
        assert {(path.owner(), path.stat().st_mode & 0o077) for path in (disk, *disk.iterdir())} == {("nobody", 0)}
        with restored_state(settings):
            pass


def test_first_index_grows_with_the_clock_and_exceeds_the_backup() -> None:
    restored, is_behind = first_index(100, NOW - SECOND, NOW)
    assert not is_behind
    for known in (100, restored + 100, 2 * restored):
        indexes = [first_index(known, NOW, NOW + seconds * SECOND)[0] for seconds in (2, 3, 60, 10**6)]
        assert known + 60_000 < indexes[0] < indexes[1] < indexes[2] < indexes[3]
        index, is_behind = first_index(known, NOW, 0)
        assert index > known + 10**8
        assert is_behind
    with pytest.raises(ConflictError, match="set the clock"):
        first_index(100, NOW, NOW + 100 * YEAR)


def test_clocks_that_differ_by_seconds_need_no_option() -> None:
    index, is_behind = first_index(100, NOW + 2 * SECOND, NOW)
    assert (index, is_behind) == first_index(100, NOW, NOW)


def test_old_backup_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    backup, later = backup_of(lost_state()), time.time_ns() + YEAR + 3600 * SECOND
    monkeypatch.setattr(time, "time_ns", lambda: later)
    assert "365 days old" in offline_restore.plan(settings_in(tmp_path), backup, "").warnings[0]


def test_disk_space_of_a_replay_does_not_grow_with_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(point_in_time, "_ENTRIES_AT_ONCE", 1)
    sizes = []
    for count in (50, 500):
        puts = (encode_command(CommandHeader(1), c.encode(c.KvPut("a", b"%d" % number))) for number in range(count))
        with closing(loading.load(tmp_path / f"{count}.db", [])) as machine:
            point_in_time._apply(machine, (LoggedEntry(index, 1, put, 1) for index, put in enumerate(puts, 1)))
            sizes.append((tmp_path / f"{count}.db-wal").stat().st_size)
    assert sizes[1] < 2 * sizes[0]


@pytest.mark.parametrize("level", [levels.AUTHORS - 1, levels.SUPPORTED])
def test_timeline_keeps_its_authors_and_changes_of_access(tmp_path: Path, level: int) -> None:
    lost = lost_state(level)
    lost.done(first_token("root", ROOT, "Root"))
    lost.author = "root"
    lost.done(c.Register("n1", "10.0.0.1"))
    lost.done(c.AclPutPolicy("shop", "{}"))
    restore(settings := settings_in(tmp_path), backup_of(lost), ROOT)
    with restored_state(settings) as state:
        events = [(row.name, row.what, row.by) for row in state.get(Timeline, ListTimeline()).rows]
    with_authors = [("backup", "restored", ""), ("shop", "created", "Root"), ("n1", "joined", "Root")]
    assert events[:3] == (with_authors if level >= levels.AUTHORS else [("n1", "joined", "")])
