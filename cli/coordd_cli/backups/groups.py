"""Back up a cluster together with its Raft groups, and restore each key to its current owner.

- Save writes one file: the root cluster's archive, followed by one archive per group.
- Restore gives each cluster the keys that it owns now, from whichever archive has them.

A backup therefore stays usable after keys have moved, and a new cluster without groups receives all
keys. A group that has no key in the backup is left unchanged.
"""

import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from itertools import chain
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, NamedTuple

from msgspec.structs import replace

from coordd.backups.archive_file import Archive, ArchivedKey, ArchiveWriter, GroupArchive, Meta, groups_with_keys
from coordd.client import archives, request_types
from coordd.errors import BusyError, ConflictError, CoorddError, RequestError, TimedOutError
from coordd.messages.client import Consistency
from coordd.messages.command import Done
from coordd.messages.groups import AddGroup, GroupInfo, Groups, ListGroups
from coordd.types import Index
from coordd_cli.backups.clusters import Origin, asked
from coordd_cli.connect import Link

_ANSWER_SECONDS = 5.0
_ATTEMPTS = 3


class ShardMap(NamedTuple):
    """The shard map of the contacted cluster: its groups, and the keys that each owns."""

    groups: Mapping[str, GroupInfo] = {}
    with_keys: tuple[GroupArchive, ...] = ()
    moving: str = ""
    """A prefix whose move is in its final phase."""
    first: str = ""
    """The name of the root cluster, if the contacted cluster is a group."""


def places(link: Link, *, stale: bool = False) -> ShardMap | None:
    """Fetch the shard map. Return None if the servers are too old to report it."""
    consistency: Consistency = "stale" if stale else "default"
    ask = request_types.read(ListGroups(), consistency=consistency, timeout=_ANSWER_SECONDS)
    try:
        reply = request_types.expect(link.client.ask(ask).value, Groups)
    except TimedOutError:
        return None
    homes = {one.prefix: one for one in reply.homes}
    moving = next((one.prefix for one in reply.homes if one.prefix and one.cluster and not one.stage), "")
    first = homes[""].cluster if "" in homes else ""
    return ShardMap({one.name: one for one in reply.groups}, () if first else groups_with_keys(reply), moving, first)


class Backup(NamedTuple):
    first: Archive
    groups: Mapping[str, Archive] = {}

    def missing(self, prefix: str = "") -> list[str]:
        """Return the groups that owned keys with this prefix, and whose keys the backup lacks."""
        return [
            group.name
            for group in self.first.meta.groups
            if group.name not in self.groups
            and any(owned.startswith(prefix) or prefix.startswith(owned) for owned in group.prefixes)
        ]

    def all_keys(self) -> Iterator[ArchivedKey]:
        home = homes(self.first.meta.groups)
        for name, archive in {"": self.first, **self.groups}.items():
            keys = archive.keys()
            yield from (archived for archived in keys if home(archived.key) == name)


def missing_groups(meta: Meta) -> list[str]:
    """Return the groups that could not be reached when a backup was saved."""
    return [group.name for group in meta.groups if not group.size]


def homes(groups: tuple[GroupArchive, ...]) -> Callable[[str], str]:
    """Return a function that maps a key to the group that owns it, or to "" for the root
    cluster."""
    known = [(prefix, one.name) for one in groups for prefix in one.prefixes]
    return lambda key: next((name for prefix, name in known if key.startswith(prefix)), "")


# --- saving -------------------------------------------------------------------------------------------------------------


def save(link: Link, out: IO[bytes], directory: Path, *, stale: bool = False) -> dict[str, CoorddError]:
    """Write the archives of a cluster and its groups to a file, with temporary files in
    `directory`. Return why each missing group is missing, by name.

    Keys that move during the save could be absent from every archive, so the save then starts over.
    Raises: BusyError if keys keep moving, CoorddError, OSError.
    """
    for _ in range(_ATTEMPTS):
        before = places(link, stale=stale)
        out.seek(0)
        out.truncate()
        with ExitStack() as stack:
            writer = ArchiveWriter(stack.enter_context(TemporaryFile(dir=directory)))
            info = link.client.follow(archives.save(writer, stale=stale, whole=True))
            if before is None and info.feature_level >= AddGroup.introduced:
                raise TimedOutError("the servers did not report their groups: try again")
            known = before or ShardMap()
            files, errors = list[IO[bytes]](), dict[str, CoorddError]()
            for group in known.with_keys:
                file: IO[bytes] = stack.enter_context(TemporaryFile(dir=directory))
                try:
                    _save_group(link, known.groups[group.name], info.cluster, file)
                except CoorddError as error:
                    errors[group.name] = error
                    file.truncate(0)
                files.append(file)
            writer.group_of = known.first
            writer.groups = tuple(
                replace(one, size=file.seek(0, os.SEEK_END)) for one, file in zip(known.with_keys, files, strict=True)
            )
            writer.finish(info, out)
            for file in files:
                file.seek(0)
                shutil.copyfileobj(file, out)
            if not known.moving and (before is None or places(link, stale=stale) == before):
                return errors
    raise BusyError("keys are being moved between clusters: try again")


def _save_group(link: Link, group: GroupInfo, first: str, file: IO[bytes]) -> None:
    with closing(link.to_group(group)) as there, TemporaryFile() as spool:
        writer = ArchiveWriter(spool)
        info = there.client.follow(archives.save(writer, whole=True))
        writer.group_of = first
        writer.finish(info, file)


# --- restoring ----------------------------------------------------------------------------------------------------------


def restore(link: Link, backup: Backup) -> tuple[Index, list[str]]:
    """Replace the current state with a backup. Return the root cluster's index, and the groups that
    have no key in the backup.

    Groups and history are restored first, because the caller's token may not exist in the backup.
    Raises: ConflictError if the backup is from another kind of cluster, CoorddError.
    """
    now = places(link) or ShardMap()
    own = asked(link)
    _require_matching_cluster(backup.first.meta, now, own)
    if now.moving:
        raise ConflictError(f"the keys below {now.moving} are being moved to another cluster: try again")
    left = []
    for group in now.with_keys:
        chunks = _chunks(backup, group.name, now)
        if (archive := backup.groups.get(group.name)) is not None:
            info = archive.meta.info
        elif (first_chunk := next(chunks, None)) is not None:
            info, chunks = (
                replace(backup.first.meta.info, access_control=False, cluster_id=""),
                chain([first_chunk], chunks),
            )
        else:
            left.append(group.name)
            continue
        with closing(link.to_group(now.groups[group.name])) as there:
            there.client.follow(archives.restore(info, chunks))
    chunks = _chunks(backup, "", now) if backup.groups or now.with_keys else backup.first.chunks()
    if backup.first.meta.cluster_id not in ("", own.id):
        _bring_past(link, backup.first)
    return link.client.follow(archives.restore(backup.first.meta.info, chunks)), left


def _bring_past(link: Link, archive: Archive) -> None:
    """Restore the timeline and the history settings to another cluster, if it supports them."""
    with suppress(RequestError):
        for command in archive.timeline_commands():
            link.write(command, Done)


def _chunks(backup: Backup, target: str, now: ShardMap) -> Iterator[bytes]:
    """Yield one cluster's archive with the keys that it owns now, from whichever archive has
    them."""
    then, present = homes(backup.first.meta.groups), homes(now.with_keys)
    for source, archive in {"": backup.first, **backup.groups}.items():

        def belongs(key: str, source: str = source) -> bool:
            return then(key) == source and present(key) == target

        yield from archive.chunks_with(belongs, others=source == target)


def _require_matching_cluster(meta: Meta, now: ShardMap, own: Origin) -> None:
    group = next((one.name for one in now.groups.values() if meta.cluster_id and one.cluster_id == meta.cluster_id), "")
    if now.first:
        if meta.cluster_id != own.id and meta.cluster not in ("", own.name):
            raise ConflictError(f"this is a backup of {meta.cluster}, and {own.name} is a group of {now.first}")
    elif group or meta.group_of:
        raise ConflictError(
            f"this backup has only the keys of the group {group or meta.cluster}, and would replace all of {own.name}:"
            " --prefix '' restores these keys to their current owners"
        )
