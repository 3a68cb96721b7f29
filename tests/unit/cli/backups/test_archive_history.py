"""The archiver, `save --keep`, `check` and `--at` agree after overlapping saves, clock jumps, pruning and gaps."""

import json
import os
import random
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from coordd.backups.log_file import BackupLog, Start, extent_of, log_of, read_entries
from coordd.errors import NotFoundError
from coordd.messages.archive import FollowLog, SaveRequest
from coordd.messages.client import Error
from coordd.messages.command import KvPut
from coordd_cli.backups import files
from coordd_cli.backups.clusters import Origin, fetch_origin
from coordd_cli.backups.log_follower import LogFollower
from coordd_cli.backups.moments import opened_offline
from coordd_cli.core.connect import Link
from coordd_cli.core.settings import resolve
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

HOUR = 3600


class History:
    """Drives one directory step by step. Each write creates a key, so no lost write is hidden by a later one."""

    def __init__(self, server: SmallCluster, link: Link, directory: Path) -> None:
        self.server, self.link, self.directory = server, link, directory
        self.now = time.time()
        self.writes: dict[int, str] = {}
        self.write()
        self.follower = LogFollower(link, directory, Mock(), records=False)
        self.archived = server.state.last_index

    def write(self) -> int:
        self.server.seed(KvPut(key := f"key-{len(self.writes)}", b""))
        self.writes[index := self.server.state.last_index] = key
        return index

    def save(self, keep: int = 0) -> Path:
        self.now += 10
        return files.save_in(self.link, self.directory, keep)[0]

    def begin_slow_save(self) -> tuple[int, bytes]:
        files.save_as(self.link, file := self.directory.with_name("slow"))
        return self.server.state.last_index, file.read_bytes()

    def finish_slow_save(self, index: int, content: bytes, keep: int = 0) -> Path:
        def download(_link: Link, out: Mock, *_: object, stale: bool) -> SimpleNamespace:
            out.write(content)
            return SimpleNamespace(errors={})

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(files, "save", download)
            saved = self.save(keep)
        assert saved.stem.endswith(f"-{index}")
        return saved

    def follow(self) -> None:
        while self.follower.run_once():
            pass
        self.archived = self.server.state.last_index

    def restart(self) -> None:
        self.stop()
        self.follower = LogFollower(self.link, self.directory, Mock(), records=False)

    def stop(self) -> None:
        self.follower._log.close()
        assert self.follower._lock._descriptor is not None
        os.close(self.follower._lock._descriptor)

    def gap(self) -> None:
        """Compact two writes before the archiver has read them."""
        self.write(), self.write()
        self.server.errors[FollowLog] = Error("not-found", "compacted")
        self.follower._own = -1, 0.0  # or it waits ten minutes between two backups
        self.follower.run_once()
        del self.server.errors[FollowLog]

    def restore(self, at: str) -> tuple[int, bool]:
        """Check the restored keys. Return the restored index, and whether there was a warning."""
        call = Mock(spec=["render"])
        with opened_offline(call, self.directory, at) as backup:
            index, keys = backup.first.meta.index, {archived.key for archived in backup.all_keys()}
        assert keys == {key for written, key in self.writes.items() if written <= index}
        return index, any("all writes up to" not in note.args[0] for note in call.render.note.call_args_list)


@pytest.fixture
def history(server: SmallCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[History]:
    (directory := tmp_path / "backups").mkdir()
    none = tmp_path / "none"
    with closing(Link(resolve({"servers": server.option[1:]}, {"COORD_TIMEOUT_S": "60"}, none, none))) as link:
        history = History(server, link, directory)
        clock = SimpleNamespace(time=lambda: history.now, strftime=time.strftime, gmtime=time.gmtime)
        monkeypatch.setattr(files, "time", clock)
        yield history
        history.stop()


def damage(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[-200 if file.suffix == ".snap" else -1] ^= 1
    file.write_bytes(content)


@pytest.mark.parametrize("seed", [3, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(4, 20))])
def test_restore_has_every_archived_write_or_warns(history: History, seed: int) -> None:
    rng, slow_saves = random.Random(seed), [history.begin_slow_save()]
    steps = ["write"] * 4 + ["follow"] * 3 + ["save", "begin", "finish"] * 2 + ["jump", "gap", "restart"]
    for step in rng.choices(steps, k=50):
        keep = rng.choice([0, 0, 0, 1, 2, 4])
        if step == "save":
            assert history.save(keep).exists()
        elif step == "begin":
            slow_saves.append(history.begin_slow_save())
        elif step == "finish" and slow_saves:
            assert history.finish_slow_save(*slow_saves.pop(rng.randrange(len(slow_saves))), keep).exists()
        elif step == "jump":
            history.now += rng.choice([-9, 9]) * HOUR
        elif step != "finish":
            getattr(history, step)()
        if step in ("follow", "save", "finish"):
            index, has_warned = history.restore("latest")
            assert index >= history.archived or (has_warned and step != "follow")
    for index in history.writes:
        with suppress(NotFoundError):  # the index is in a gap, or was pruned
            assert history.restore(str(index))[0] == index


def test_overtaken_save_loses_no_write(history: History, cli: Cli) -> None:
    history.write()
    slow = history.begin_slow_save()
    history.write()
    history.save()
    history.follow()
    history.write()
    history.finish_slow_save(*slow)
    history.follow()
    last = history.write()
    history.follow()
    assert history.restore("latest") == (last, False)
    assert [history.restore(str(index))[0] for index in history.writes] == list(history.writes)
    cli("backup", "check", str(history.directory))


def test_backup_named_in_the_future_causes_no_saves_and_is_pruned(history: History) -> None:
    history.now += 9 * HOUR
    ahead = history.save()
    history.follow()
    history.now -= 9 * HOUR
    history.gap()
    for _ in range(3):
        history.write()
        history.follow()
    *_, newest = backups = files.kept_in(history.directory)
    assert (len(backups), extent_of(log_of(newest)).last_index) == (3, history.archived)
    history.save(keep=2)
    assert not ahead.exists()


def test_deleting_the_followed_backup_starts_a_new_one(history: History) -> None:
    history.write()
    followed = history.save()
    history.follow()
    followed.unlink()
    last = history.write()
    history.follow()
    assert history.restore("latest") == (last, False)


def test_failed_save_prunes_but_keeps_the_last_intact_backup(history: History, cli: Cli) -> None:
    history.write()
    intact = history.save()
    history.write()
    damage(damaged := history.save())
    history.server.errors[SaveRequest] = Error("denied", "acl:write is needed")
    cli("backup", "save", "--keep", "1", str(history.directory), status=4)
    assert files.kept_in(history.directory) == [intact, damaged]


def test_check_reports_gaps_and_damage_and_the_rest_can_be_restored(history: History, cli: Cli) -> None:
    check = "backup", "check", str(history.directory)
    before = history.write()
    history.follow()
    assert [row["last_index"] for row in json.loads(cli(*check, "--output", "json"))] == [before]
    history.gap()
    assert f"gap between index {before} and {before + 2}" in cli.run(*check).stderr
    assert history.restore(str(before)) == (before, False)
    first, second = files.kept_in(history.directory)
    damage(log_of(first))
    damage(second)
    done = cli.run(*check)
    assert done.returncode == 1
    assert f"{log_of(first)} is damaged" in done.stderr
    assert f"{second} is not a valid backup" in done.stderr
    assert f"{log_of(first)} is damaged" in cli.run("backup", "check", str(first)).stderr
    (empty := history.directory.with_name("empty")).mkdir()
    assert "there is no backup" in cli("backup", "check", str(empty), status=3)


def test_check_finds_a_log_that_0_6_0_shifted(history: History, cli: Cli) -> None:
    history.write()
    slow = history.begin_slow_save()
    history.write(), history.write()
    history.follow()
    saved = history.finish_slow_save(*slow)
    *_, last = read_entries(log_of(files.kept_in(history.directory)[0]))
    with closing(BackupLog(log_of(saved), Start(slow[0], last.term, "c1"))) as log:
        log.append([(last.term, last.entry)], 0)
    assert f"differ at index {slow[0] + 1}" in cli.run("backup", "check", str(history.directory)).stderr


def test_stopped_archiver_is_reported_but_an_idle_one_is_not(history: History, cli: Cli) -> None:
    def reports() -> list[tuple[int, bool]]:
        runs = [cli.run("backup", *words, str(history.directory)) for words in (["check"], ["save", "--keep", "9"])]
        return [(done.returncode, "has not advanced" in done.stderr) for done in runs]

    def wait_ten_minutes() -> None:
        for file in history.directory.iterdir():
            os.utime(file, (0, file.stat().st_mtime - 600))

    wait_ten_minutes()
    history.follow()
    assert reports() == [(0, False), (0, False)]
    wait_ten_minutes()
    assert reports() == [(1, True), (0, True)]
    (history.directory / ".follow-c1.lock").unlink()
    assert not any(is_reported for _, is_reported in reports())


def test_archiver_continues_if_an_empty_server_has_named_no_cluster(history: History) -> None:
    origins = [Origin("", ""), fetch_origin(history.link)]
    with patch("coordd_cli.backups.log_follower.fetch_origin", side_effect=origins):
        history.follower._replace("a gap")
    written = history.write()
    history.follow()
    assert history.follower._log.index == written
