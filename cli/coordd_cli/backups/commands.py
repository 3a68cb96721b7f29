"""`coordctl backup`: save the cluster's state as a file, and restore it. `coordctl snapshot` is the
same, for users of Consul."""

import os
import sys
import time
from contextlib import AbstractContextManager
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coordd.errors import CoorddError, NotFoundError
from coordd_cli.core import grace_period, progress
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.parsing.command_groups import noun
from coordd_cli.core.render import print_value, shortened
from coordd_cli.keys import siblings

if TYPE_CHECKING:
    from coordd.backups.archive_file import Meta
    from coordd.backups.point_in_time import Moment
    from coordd.backups.with_groups import Backup

backup = noun()
snapshot = noun()


def _readable(file: str) -> str:
    """Refuse an unreadable file, as typer does for a `Path`."""
    if file != "-" and os.access(file, os.F_OK) and not os.access(file, os.R_OK):
        raise typer.BadParameter(f"Path {file!r} is not readable.")
    return file


# These are strings, because a `Path` does not distinguish `./-` from `-`.
File = Annotated[str, typer.Argument(callback=_readable, help="The backup file, or `-` for standard input.")]
Target = Annotated[str, typer.Argument(callback=_readable, help="The backup file, or `-` for standard output.")]
Directory = Annotated[Path, typer.Argument(metavar="DIR", help="The directory that `backup save --keep` writes to.")]
At = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="TIME|INDEX|latest",
        help="Use the state at this point, such as 14:05. FILE is a directory written by `backup follow`, or a copy.",
    ),
]
Of = Annotated[
    str | None,
    typer.Option("--cluster", metavar="NAME|ID", help="The cluster to use, if several back up to FILE."),
]
NoRecord = Annotated[
    bool,
    typer.Option(
        "--no-record",
        envvar="COORD_BACKUP_NO_RECORD",
        help="Don't reset the metric backup_age_seconds, because a backup counts only once it is copied.",
    ),
]
LowerIndexes = Annotated[
    bool,
    typer.Option(
        "--lower-indexes",
        help="Restore into a cluster with a lower index than the backup's, so that fencing tokens and revisions"
        " decrease.",
    ),
]
Yes = Annotated[
    bool,
    typer.Option(
        "--yes",
        help=f"Confirm --prefix '' or /. Do not wait {grace_period.SECONDS} seconds for Ctrl-C in a terminal.",
    ),
]
_PAUSE_S = 1.0


@backup.command("save")
@snapshot.command("save")
@command
def save(
    call: Call,
    file: Target,
    stale: Annotated[bool, typer.Option("--stale", help="Let any server answer, even if there is no leader.")] = False,
    keep: Annotated[
        int,
        typer.Option("--keep", min=0, help="Save into the directory FILE, and keep the newest N backups.", metavar="N"),
    ] = 0,
    no_record: NoRecord = False,
) -> None:
    """Save a snapshot of the current state. The file is verified before it gets its final name. It contains
    secrets, so only you can read it."""
    from coordd_cli.backups.files import is_denied, is_discarded, kept_in, record, save_as, save_in, save_to_stdout
    from coordd_cli.backups.health import stalled_archiver
    from coordd_cli.core.files import is_output

    path = Path(file)
    if keep:
        path, meta = save_in(call.link, _directory(file, "--keep"), keep, stale=stale)
        if stalled := stalled_archiver(path.parent, meta):
            call.render.note(f"warning: {stalled}")
        if denied := next(filter(is_denied, kept_in(path.parent)), None):
            call.render.note(f"warning: --keep ignores backups that this user may not read, such as {denied}")
    elif file == "-":
        meta = save_to_stdout(call.link, stale=stale)
    else:
        meta = save_as(call.link, path, stale=stale)
    if not no_record and not is_discarded(sys.stdout.fileno() if file == "-" else path):
        record(call.link, call.render, meta, stale=stale)
    if file != "-" and not is_output(path):  # the message would be appended to the backup
        call.render.done(f"{path}: the state at index {meta.index}", **_facts(path, meta))


@backup.command("check")
@snapshot.command("inspect")
@command
def check(
    call: Call,
    file: Annotated[
        str,
        typer.Argument(callback=_readable, help="A backup file, a directory of backups, or `-` for standard input."),
    ],
) -> None:
    """Verify a backup and summarize its contents. Exit code 1 if it lacks the keys of a Raft group.

    For a directory, verify all backups and logs. Exit code 1 for damage, a gap or a stopped archiver.
    """
    from coordd_cli.backups.health import coverages_of

    if file != "-" and os.path.isdir(file):
        _check_directory(call, Path(file))
        return
    with _opened(call, file) as archive:
        meta, groups = (
            archive.first.meta,
            {name: group.meta.rows.get("kv", 0) for name, group in archive.groups.items()},
        )
        missing = archive.missing()
    facts = _facts(Path(file), meta)
    if not call.render.json:
        del facts["rows"]
        facts |= {f"rows of {name}": count for name, count in sorted(meta.rows.items())}
        if meta.groups:
            facts["groups"] = ", ".join(f"{group.name} ({groups.get(group.name, 'no')} keys)" for group in meta.groups)
    call.render.record(facts)
    if file != "-" and Path(file).suffix in (".snap", ".partial") and os.path.isfile(file):
        for coverage in coverages_of(Path(file), meta).values():
            if coverage.extent.error:
                call.render.note(f"warning: {coverage.extent.error}")
    if missing:
        raise CoorddError(_partial_message(file, missing))


def _check_directory(call: Call, directory: Path) -> None:
    from coordd_cli.backups.health import check_directory

    coverages, problems = check_directory(directory, lambda text: call.render.note(f"warning: {text}"))
    rows = [
        {
            **_facts(coverage.file, coverage.meta),
            "last_index": coverage.last_index,
            "last_write": _utc(coverage.last_time),
        }
        for coverage in coverages
    ]
    call.render.rows(rows, ["file", "cluster", "index", "last_index", "last_write"])
    for problem in problems:
        call.render.note(f"warning: {problem}")
    if problems:
        raise CoorddError(f"problems found in {directory}: {len(problems)}")


@backup.command("restore")
@snapshot.command("restore")
@command
def restore(
    call: Call,
    file: File,
    at: At = None,
    cluster: Of = None,
    prefix: Annotated[
        str | None,
        typer.Option(help="Restore only keys with this prefix that were deleted or changed since the backup."),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="With --prefix: show the difference, and change nothing.")
    ] = False,
    with_siblings: siblings.WithSiblings = False,
    lower_indexes: LowerIndexes = False,
    yes: Yes = False,
) -> None:
    """Replace the cluster's state with a backup, on all servers at once. All locks are lost.

    With --prefix, only keys are written: locks are kept, and so are keys created after the backup.
    Restoring the whole state first names the deleted tokens that it revives, and in a terminal then waits five seconds
    for Ctrl-C.
    """
    from coordd_cli.backups import transfers
    from coordd_cli.backups.coverage import warn_if_log_continues
    from coordd_cli.keys.versions.cluster import known_prefixes
    from coordd_cli.keys.versions.retention import restore_notes

    if (dry_run or with_siblings) and prefix is None:
        raise UsageError(f"{'--dry-run' if dry_run else '--with-siblings'} requires --prefix; use '' for all keys")
    if prefix is not None and not prefix.strip("/") and not (dry_run or yes):
        keys = "all keys that begin with a slash" if prefix else "all keys"
        raise UsageError(f"--prefix {prefix!r} resets {keys}: is a variable not set? To confirm it, add --yes")
    with _opened(call, file, at, cluster) as archive:
        if not at and file != "-":
            warn_if_log_continues(Path(file), call.render.note)
        if missing := archive.missing(prefix or ""):
            call.render.note(_partial_message(file, missing))
        if prefix is not None:
            _restore_keys(call, archive, prefix, dry_run=dry_run, with_siblings=with_siblings)
            return
        revived = _announce_revival(call, archive)
        if grace_period.applies(yes=yes):
            access = ", tokens and policies" if archive.first.meta.access_control else ""
            state = f"the WHOLE state of {grace_period.target(call)} (keys, services, locks{access})"
            grace_period.wait(call, f"replace {state} with {_describe(archive)}")
        versioned = archive.first.versioned_prefixes()  # without any, the cluster keeps its own
        before = known_prefixes(call.link) if versioned else ()
        lost_tokens = transfers.lost_backup_tokens(call.link, archive)
        index, left = transfers.restore(call.link, archive, lower_indexes=lower_indexes)
    call.render.done(
        f"{_name(file)}: restored, index {index}", file=str(Path(file)), index=index, revived_tokens=revived
    )
    for note in restore_notes(before, versioned):
        call.render.note(note)
    if lost_tokens:
        call.render.note(
            f"warning: the restore has removed the backup token {', '.join(lost_tokens)}, so backups that use it fail:"
            " run `coordctl setup backups` on each backup host"
        )
    if left:
        call.render.note(f"these groups are not in the backup, and were left unchanged: {', '.join(left)}")


def _announce_revival(call: Call, backup: Backup) -> list[str] | None:
    """Name the access that a restore brings back. Return the revived tokens, or None if they are unknown."""
    from coordd_cli.backups import transfers

    try:
        revival = transfers.revival(call.link, backup)
    except CoorddError as error:  # a state that can't be read may be the reason for the restore
        call.render.note(f"warning: can't find the tokens that the restore revives, so review all of them: {error}")
        return None
    for effect in revival.effects:
        call.render.note(f"warning: the restore {effect}")
    return revival.tokens


def _describe(backup: Backup) -> str:
    meta = backup.first.meta
    keys = sum(archive.meta.rows.get("kv", 0) for archive in (backup.first, *backup.groups.values()))
    return f"the backup of {meta.cluster or 'a cluster'} from {_utc(meta.time)} (keys: {keys})"


def _restore_keys(call: Call, backup: Backup, prefix: str, *, dry_run: bool, with_siblings: bool) -> None:
    from coordd.backups.archive_file import ArchivedKeyWithTtl
    from coordd_cli.backups.prefix import compare, put_back
    from coordd_cli.keys import expiring_keys

    with progress.phase("comparing keys"):
        changes, meta = compare(call, prefix, backup.all_keys()), backup.first.meta
    omitted = (pair for pair in backup.all_keys() if pair.key.startswith(prefix) and not pair.lasting)
    skipped = {pair.key: isinstance(pair, ArchivedKeyWithTtl) for pair in omitted}
    expiring_keys.note(call, "are skipped", [key for key, has_ttl in skipped.items() if has_ttl])
    if dry_run:
        rows = [change.document() for change in changes]
        if not call.render.json:
            rows = [{**row, **change.shown()} for row, change in zip(rows, changes, strict=True)]
        call.render.rows(rows, ["key", "change", "now", "then"])
        return
    if not with_siblings:
        siblings.refuse(prefix, (change.key for change in changes if change.kind in ("changed", "deleted")))
    new = [change.key for change in changes if change.kind == "new"]
    held = [change.key for change in changes if change.kind == "held" and change.then is not None]
    count = put_back(call.link, changes)
    then = f"{_utc(meta.time)}, index {meta.index}"
    message = (
        f"keys restored as they were at {then}: {count}" if count else f"nothing to restore: unchanged since {then}"
    )
    call.render.done(message, keys=count, index=meta.index, new=new)
    if ephemeral := [key for key, has_ttl in skipped.items() if not has_ttl]:
        call.render.note(f"keys that expire with a session or lease were skipped: {shortened(' '.join(ephemeral))}")
    if new:
        call.render.note(f"keys created after the backup were kept: {shortened(' '.join(new))}")
    if held:
        call.render.note(f"keys held by a session or lease were kept: {shortened(' '.join(held))}")


@backup.command("follow")
@command
def follow(
    call: Call,
    folder: Directory,
    no_record: NoRecord = False,
) -> None:
    """Continuously archive changes next to the newest backup in a directory, for `restore --at`."""
    from coordd_cli.backups.files import require_directory
    from coordd_cli.backups.log_follower import Followers

    require_directory(folder)
    try:
        follower = Followers(call.link, folder, call.render, records=not no_record)
        while True:
            if not follower.run_once():
                time.sleep(_PAUSE_S)
    except OSError as error:
        raise CoorddError(f"the log can't be written to {folder}: {error.strerror or error}") from error


@backup.command("copy")
@command
def copy(
    call: Call,
    folder: Directory,
    remote: Annotated[str, typer.Argument(help="A remote of rclone with a path, such as offsite:prod.")],
) -> None:
    """Copy this cluster's backups and logs to REMOTE/CLUSTER_ID with rclone. Old copies are never deleted."""
    from coordd_cli.backups.copies import copy_backups

    copy_backups(call, folder, remote)


@backup.command("show")
@command
def show(
    call: Call,
    file: File,
    words: Annotated[list[str], typer.Argument(metavar="[kv] KEY", help="The key.")],
    at: At = None,
    cluster: Of = None,
) -> None:
    """Print a key's value from a backup, byte for byte. Exit code 3 if the key does not exist."""
    from coordd.backups.with_groups import owners

    *kinds, key = words
    if kinds not in ([], ["kv"]):
        raise UsageError(f"one key can be shown, not {' '.join(words)!r}")
    with _opened(call, file, at, cluster) as archive:
        if (owner := owners(archive.first.meta.groups)(key)) in archive.missing():
            raise CoorddError(_partial_message(file, [owner]))
        value = next((pair.value for pair in archive.all_keys() if pair.key == key), None)
    if value is None:
        raise NotFoundError(f"there is no key {key!r} in {_name(file)}")
    print_value(value)


def _opened(call: Call, file: str, at: str | None = None, cluster: str | None = None) -> AbstractContextManager[Backup]:
    from coordd_cli.backups.files import of_cluster, opened, opened_stdin

    if at:
        from coordd_cli.backups.moments import LATEST, opened_at, opened_latest

        if at == LATEST:
            return opened_latest(call, _directory(file, "--at"), cluster or "")
        return opened_at(call, _directory(file, "--at"), _moment(at), cluster or "")
    return of_cluster(opened_stdin() if file == "-" else opened(Path(file)), cluster or "")


def _directory(file: str, option: str) -> Path:
    if file == "-":
        raise UsageError(f"{option} requires a directory, not `-`")
    return Path(file)


def _name(file: str) -> str:
    return "standard input" if file == "-" else str(Path(file))


def _partial_message(file: str, groups: list[str]) -> str:
    return f"{_name(file)} is a partial backup: it lacks the keys of group {', '.join(groups)}"


def _moment(text: str) -> Moment:
    from coordd_cli.backups.moments import parse_moment

    return parse_moment(text, datetime.now)


def _utc(nanoseconds: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(nanoseconds / 1e9))


def _facts(file: Path, meta: Meta) -> dict[str, object]:
    return {
        "file": str(file),
        "cluster": meta.cluster,
        "cluster_id": meta.cluster_id,
        "index": meta.index,
        "term": meta.term,
        "saved": _utc(meta.time),
        "feature_level": meta.feature_level,
        "access_control": meta.access_control,
        "bytes": meta.size,
        "rows": dict(sorted(meta.rows.items())),
    } | ({"groups": [group.name for group in meta.groups]} if meta.groups else {})
