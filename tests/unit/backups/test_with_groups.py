"""The order of requests in a backup and a restore with Raft groups, and both file layouts."""

import dataclasses
import io
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import msgspec
import pytest

from coordd.backups import with_groups
from coordd.backups.archive_file import ArchiveWriter, GroupArchive, meta_of
from coordd.client.request_types import ClientRequest
from coordd.errors import (
    BusyError,
    ConflictError,
    CoorddError,
    InvalidError,
    NoLeaderError,
    NotFoundError,
    TimedOutError,
)
from coordd.messages.archive import ArchiveInfo, ClearRestore, SaveRequest, StateChunk
from coordd.messages.client import Read, ReadResult, ReplyBody, Servers, ServerState, Write, Written
from coordd.messages.command import Done, command_decoder
from coordd.messages.groups import GroupInfo, Groups, PrefixOwner
from coordd.messages.two_phase import PauseCommits

GROUPS = Groups(
    tuple(GroupInfo(name, number, f"id-{name}", (), "", 1) for number, name in enumerate("ab", 1)),
    tuple(PrefixOwner(f"{name}/", name, 2) for name in "ab"),
)
KEYS = {"root": "app", "a": "a/1", "b": "b/1"}


def chunk_of(cluster: str) -> bytes:
    return msgspec.msgpack.encode([("kv", [(KEYS[cluster], 0, 1, 1, 0, 1, "", cluster.encode())])])


def info_of(cluster: str) -> ArchiveInfo:
    return ArchiveInfo(7, 1, 0, 12, False, cluster)


class ScriptedClusters:
    """An `Ask` function. It records each step as "CLUSTER STEP", which may have scripted outcomes."""

    def __init__(self, script: dict[str, list[CoorddError | Done]] | None = None) -> None:
        self.steps: list[str] = []
        self.groups, self.id_prefix = GROUPS, "id-"
        self.applied = dict.fromkeys(KEYS, 8)
        """What the server that answers has applied. Each archive has the index 7, and each write gets 9."""
        self._script = script or {}

    def __call__(self, request: ClientRequest[Any], group: GroupInfo | None = None) -> Any:
        cluster, body = group.name if group else "root", request.body
        reply: ReplyBody = Servers(
            self.id_prefix + cluster, cluster, (), state=ServerState(1, self.applied[cluster], 0, False)
        )
        step = type(body).__name__
        if isinstance(body, Write):
            command = command_decoder.decode(body.command)
            step = "renew" if getattr(command, "renew", False) else type(command).__name__
            reply = Written(Done(9, ok=not isinstance(command, ClearRestore)))
        elif isinstance(body, SaveRequest):
            step = "download" if body.save else "open"
            reply = StateChunk("x", b"" if body.save else chunk_of(cluster), info_of(cluster), False, f"id-{cluster}")
        elif isinstance(body, Read):
            step, reply = type(body.query).__name__, ReadResult(1, self.groups)
        self.steps.append(f"{cluster} {step}")
        if outcomes := self._script.get(self.steps[-1]):
            if isinstance(outcome := outcomes.pop(0), CoorddError):
                raise outcome
            reply = Written(outcome)
        return request.result(reply)

    def only(self, *kinds: str) -> list[str]:
        return [step for step in self.steps if step.endswith(kinds)]


def saved(clusters: ScriptedClusters, *, stale: bool = False) -> io.BytesIO:
    out = io.BytesIO()
    with_groups.save(clusters, out, stale=stale)
    return out


def keys_in(file: io.BytesIO) -> list[str]:
    with ExitStack() as stack:
        return [key.key for key in with_groups.read_backup(file, stack).all_keys()]


def restore(clusters: ScriptedClusters) -> None:
    with ExitStack() as stack:
        with_groups.restore(clusters, with_groups.read_backup(saved(ScriptedClusters()), stack))


def test_all_snapshots_are_opened_during_one_pause_of_commits() -> None:
    file = saved(clusters := ScriptedClusters())
    assert clusters.only("Commits", "open", "download") == [
        *("root PauseCommits", "root open", "a open", "b open", "root ResumeCommits"),
        *("root download", "a download", "b download"),
    ]
    assert keys_in(file) == [*KEYS.values()]
    assert meta_of(file, "b").cluster_id == "id-b"


@pytest.mark.parametrize(
    ("step", "outcome"),
    [
        ("root ResumeCommits", Done(9, ok=False)),
        ("root renew", Done(9, ok=False)),
        ("b download", NotFoundError("gone")),
        ("root download", BusyError("another server has this backup stream")),
    ],
)
def test_save_starts_over_if_the_pause_lapses_or_a_leader_changes(step: str, outcome: Done | CoorddError) -> None:
    clusters = ScriptedClusters({step: [outcome]})
    assert keys_in(saved(clusters)) == [*KEYS.values()]
    assert len(clusters.only("PauseCommits")) == 2


def test_refused_pause_is_accepted_only_for_a_stale_save() -> None:
    def refusing(error: CoorddError) -> ScriptedClusters:
        return ScriptedClusters({"root PauseCommits": [error]})

    assert keys_in(saved(refusing(NoLeaderError("no leader")), stale=True)) == [*KEYS.values()]
    with pytest.raises(ConflictError, match="needs feature level"):
        saved(refusing(ConflictError("PauseCommits needs feature level 12")))


def test_backup_embeds_the_archives_of_its_groups() -> None:
    out = io.BytesIO()
    assert with_groups.save(ScriptedClusters(), out).meta.format == "coordd-2"
    assert keys_in(out) == [*KEYS.values()]
    assert meta_of(out, "b").cluster_id == "id-b"


def test_group_that_is_down_is_reported_and_not_waited_for_during_the_pause() -> None:
    clusters, out = ScriptedClusters({"a ListGroups": [NoLeaderError("no leader")]}), io.BytesIO()
    assert with_groups.save(clusters, out).reasons == "a: no leader"
    assert clusters.only("open") == ["root open", "b open"]
    assert keys_in(out) == ["app", "b/1"]


def test_restore_stages_everything_before_any_cluster_switches() -> None:
    restore(clusters := ScriptedClusters())
    assert clusters.only("Rows", "Commits", "FinishRestore") == [
        *("root RestoreRows", "a RestoreRows", "b RestoreRows"),
        *("root PauseCommits", "b FinishRestore", "a FinishRestore", "root FinishRestore"),
    ]


@pytest.mark.parametrize("cluster", KEYS)
def test_restore_that_lowers_the_index_of_any_cluster_writes_nothing(cluster: str) -> None:
    clusters = ScriptedClusters()
    clusters.id_prefix, clusters.applied[cluster] = "new-", 6
    with pytest.raises(ConflictError, match="is at index 6, below the backup's 7"):
        restore(clusters)
    assert clusters.only("ListGroups", "ServersRequest") == clusters.steps


def test_server_that_lags_behind_its_own_clusters_backup_does_not_prevent_the_restore() -> None:
    clusters = ScriptedClusters()
    clusters.applied["root"] = 6
    restore(clusters)
    assert len(clusters.only("FinishRestore")) == 3


def test_keys_of_a_group_keep_their_indexes_in_a_new_root_cluster() -> None:
    clusters = ScriptedClusters()
    clusters.groups = Groups((), ())
    with ExitStack() as stack:
        backup = with_groups.read_backup(saved(ScriptedClusters()), stack)
        busy = dataclasses.replace(backup.groups["a"], meta=msgspec.structs.replace(backup.groups["a"].meta, index=100))
        backup = backup._replace(groups={**backup.groups, "a": busy})
        with_groups.restore(clusters, backup)  # in the same cluster, the merge has renumbered the keys already
        clusters.id_prefix = "new-"
        with pytest.raises(ConflictError, match="below the backup's 100"):
            with_groups.restore(clusters, backup)


def test_group_that_was_removed_and_added_again_does_not_prevent_the_restore() -> None:
    clusters = ScriptedClusters()
    with ExitStack() as stack:
        backup = with_groups.read_backup(saved(ScriptedClusters()), stack)
        meta = msgspec.structs.replace(backup.groups["a"].meta, index=100, cluster_id="id-removed")
        groups = {**backup.groups, "a": dataclasses.replace(backup.groups["a"], meta=meta)}
        with_groups.restore(clusters, backup._replace(groups=groups))
    assert len(clusters.only("FinishRestore")) == 3


def test_restore_changes_nothing_if_a_group_is_down() -> None:
    clusters = ScriptedClusters({"b BeginRestore": [NoLeaderError("no leader")]})
    with pytest.raises(NoLeaderError):
        restore(clusters)
    assert clusters.only("FinishRestore") == []


@pytest.mark.parametrize("operation", [saved, restore])
def test_nothing_begins_if_the_shard_map_times_out(operation: Callable[[ScriptedClusters], object]) -> None:
    clusters = ScriptedClusters({"root ListGroups": [TimedOutError("no response")]})
    with pytest.raises(TimedOutError, match="no response"):
        operation(clusters)
    assert clusters.steps == ["root ListGroups"]


def test_pause_outlasts_the_switch_of_the_root_cluster() -> None:
    clusters, writes = ScriptedClusters(), []

    def ask(request: ClientRequest[Any], group: GroupInfo | None = None) -> Any:
        if isinstance(request.body, Write):
            writes.append((command_decoder.decode(request.body.command), request.timeout or 0))
        return clusters(request, group)

    with ExitStack() as stack:
        with_groups.restore(ask, with_groups.read_backup(saved(ScriptedClusters()), stack))
    (renewal, renewal_timeout), (_, switch_timeout) = writes[-2:]
    assert isinstance(renewal, PauseCommits)
    assert renewal.ttl_ms / 1000 >= renewal_timeout + switch_timeout


def test_restore_reports_a_failure_during_the_switch() -> None:
    clusters = ScriptedClusters({"a FinishRestore": [NoLeaderError("no leader")]})
    with pytest.raises(NoLeaderError, match="only some groups are restored, so repeat the restore"):
        restore(clusters)
    assert clusters.only("ResumeCommits") == ["root ResumeCommits"]


def test_file_with_appended_group_archives_is_still_read() -> None:
    def archive(cluster: str, groups: tuple[GroupArchive, ...] = ()) -> bytes:
        writer, out = ArchiveWriter(io.BytesIO()), io.BytesIO()
        writer.groups = groups
        writer.add(chunk_of(cluster))
        assert writer.finish(info_of(cluster), out).format == "coordd-1"
        return out.getvalue()

    packed = {name: archive(name) for name in "ab"}
    groups = tuple(GroupArchive(name, "", (f"{name}/",), len(content)) for name, content in packed.items())
    file = io.BytesIO(archive("root", groups) + b"".join(packed.values()))
    assert keys_in(file) == [*KEYS.values()]
    assert meta_of(file, "a").cluster == "a"


def test_any_flipped_bit_or_truncation_is_detected() -> None:
    content = saved(ScriptedClusters()).getvalue()
    for offset in range(0, len(content), 37):
        flipped = bytearray(content)
        flipped[offset] ^= 1
        for damaged in (flipped, content[:offset]):
            with pytest.raises(InvalidError):
                keys_in(io.BytesIO(damaged))
