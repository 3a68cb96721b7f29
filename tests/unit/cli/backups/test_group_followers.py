"""`backup follow` while a Raft group is unavailable. The servers are mocks, and the files are real."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from coordd.backups.log_file import BackupLog, Start
from coordd.errors import NotFoundError, TimedOutError
from coordd.messages.archive import LogPiece
from coordd_cli.backups import log_follower
from coordd_cli.backups.clusters import Origin


class Clusters:
    """A root cluster, named "", and two groups. Each backup file lists the groups that it includes."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.render = directory, Mock()
        self.links = {name: Mock(origin=Origin(f"id{name}", name)) for name in ("", "a", "b")}
        for link in self.links.values():
            link.client.timeout, link.client.ask.return_value = 10, LogPiece(link.origin.id, (), 0)
        self.links[""].to_group = lambda group: self.links[group.name]
        self.missing = ""
        self.backups: list[Path] = []

    def save_in(self, link: Mock, directory: Path, warn: Callable[[str], None]) -> tuple[Path, Mock]:
        file = directory / f"state-20260101T{len(self.backups):06}Z-1.snap"
        file.write_text("ab".replace(self.missing, ""))
        self.backups.append(file)
        return file, Mock()

    def follow(self) -> log_follower.Followers:
        return log_follower.Followers(self.links[""], self.directory, self.render, records=False)


@pytest.fixture
def clusters(tmp_path: Path) -> Iterator[Clusters]:
    clusters = Clusters(tmp_path)
    groups = {name: SimpleNamespace(name=name, cluster_id=f"id{name}") for name in "ab"}
    with (
        ExitStack() as logs,
        patch.multiple(
            log_follower,
            save_in=clusters.save_in,
            fetch_origin=lambda link: link.origin,
            places=lambda _: SimpleNamespace(groups=groups, with_keys=groups.values()),
            group_in=lambda file, name: groups[name] if name in file.read_text() else None,
            _start=lambda file, cluster, group: Start(1, 1, cluster),
            BackupLog=lambda *args: logs.enter_context(closing(BackupLog(*args))),
            FollowerLock=Mock(),
            time=Mock(monotonic=count(step=1000).__next__, time_ns=lambda: 1),  # each retry is due at once
        ),
        patch.object(log_follower.LogFollower, "_follow_newest", return_value=False),
    ):
        yield clusters


@pytest.mark.parametrize(("down", "healthy"), ["ab", "ba"])
def test_leaderless_group_adds_no_backups_and_blocks_no_other_group(
    clusters: Clusters, down: str, healthy: str
) -> None:
    clusters.missing, clusters.links[down].client.ask.side_effect = down, TimedOutError("no leader")
    followers = clusters.follow()
    for _ in range(3):
        followers.run_once()
    assert list(clusters.directory.glob(f"*@{healthy}.log"))
    assert len(clusters.backups) == 2


def test_group_that_its_new_backup_lacks_is_retried(clusters: Clusters) -> None:
    followers = clusters.follow()
    followers.run_once()
    clusters.missing, clusters.links["a"].client.ask.side_effect = "a", NotFoundError("compacted")
    followers.run_once()
    assert "the log of the group a can't begin" in clusters.render.note.call_args.args[0]
    clusters.links["a"].close.assert_called_once()
    clusters.missing = ""
    followers.run_once()
    assert len(list(clusters.directory.glob("*@a.log"))) == 2
