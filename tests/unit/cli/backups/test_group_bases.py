"""A point-in-time restore starts a Raft group from a backup that fits the root cluster's state."""

import io
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from coordd.backups.archive_file import ArchiveWriter, GroupArchive, Meta
from coordd.backups.log_file import BackupLog, Start, log_of
from coordd.backups.point_in_time import Moment
from coordd.client.transactions import put
from coordd.messages.command import KvPut, NoteLeader
from coordd.messages.two_phase import ResolveIntent
from coordd_cli.backups.moments import opened_at
from tests.support.state.exported import export_of
from tests.support.state.harness import SECOND, StateHarness
from tests.unit.cli.support import Cli
from tests.unit.state.raft_groups import PREFIX, clusters, decision, prepare


def save(root: StateHarness, group: StateHarness, directory: Path) -> Path:
    def write(state: StateHarness, name: str, out: io.BytesIO, *groups: GroupArchive) -> Meta:
        writer, export = ArchiveWriter(io.BytesIO()), export_of(state.machine, whole=True)
        writer.cluster_id, writer.groups = f"id-of-{name}", groups
        while chunk := export.next():
            writer.add(chunk, other=export.other)
        export.close()
        return writer.finish(export.info, out, packed if groups else None)

    packed, whole = io.BytesIO(), io.BytesIO()
    meta = write(group, "metrics", packed)
    write(root, "main", whole, GroupArchive("metrics", "id-of-metrics", (PREFIX,), size=packed.tell(), meta=meta))
    file = directory / f"state-20260101T000000Z-{root.index}.snap"
    file.write_bytes(whole.getvalue())
    return file


def test_later_backup_with_a_commit_after_the_moment_is_not_used(tmp_path: Path) -> None:
    root, group = clusters()
    first = save(root, group, tmp_path)
    root.time += 10 * SECOND  # the group's clock is behind
    prepared = prepare(group, "t", put("metrics/a", ""))
    decided = root.run(replace(decision(root, put("a", "")), prepared=(("metrics", prepared),)))
    group.done(ResolveIntent("t", prepared, decided.index))
    for state, name, entries in ((root, "", 1), (group, "metrics", 2)):
        log = BackupLog(log_of(first, name), Start(state.index - entries, 1, "c1"))
        log.append(state.log[-entries:], 0)
        log.close()
    save(root, group, tmp_path)

    for moment, expected in ((Moment(time=root.time - SECOND), set()), (Moment(index=root.index), {"a", "metrics/a"})):
        with opened_at(Mock(), tmp_path, moment, "") as backup:
            assert {archived.key for archived in backup.all_keys()} == expected


@pytest.mark.processes
@pytest.mark.parametrize(("name", "key"), [("", "a"), ("metrics", "metrics/a")], ids=["root", "group"])
def test_backup_dated_too_early_gives_way_to_an_earlier_one_or_is_refused(
    cli: Cli, tmp_path: Path, name: str, key: str
) -> None:
    root, group = clusters()
    states = {"": root, "metrics": group}
    lagging = states[name]
    lagging.done(KvPut(key, b"good"))
    starts = {save(root, group, tmp_path): (root.index, group.index)}
    at = datetime.fromtimestamp(root.time // SECOND + 50, UTC).isoformat()
    lagging.time += SECOND
    lagging.term += 1
    lagging.done(NoteLeader(lagging.term, "s1", 100 * SECOND))
    lagging.done(KvPut(key, b"bad"))
    root.done(KvPut("other", b""))
    starts[save(root, group, tmp_path)] = root.index, group.index
    for file, indexes in starts.items():
        for (owner, state), index in zip(states.items(), indexes, strict=True):
            term = state.log[index - state.index - 1][0]
            with closing(BackupLog(log_of(file, owner), Start(index, term, "c1"))) as log:
                if index < state.index:
                    log.append(state.log[index - state.index :], 100 * SECOND if state is lagging else 0)
                log.mark_complete(root.time + 200 * SECOND)

    assert cli("backup", "show", str(tmp_path), key, "--at", at) == "good"
    next(iter(starts)).unlink()
    message = cli("backup", "show", str(tmp_path), key, "--at", at, status=3)
    assert f"{name or 'root cluster'} has later writes" in message
    assert cli("backup", "show", str(tmp_path), key, "--at", message.split()[-2]) == "bad"
