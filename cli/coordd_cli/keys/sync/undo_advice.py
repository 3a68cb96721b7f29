"""Build the `kv undo` commands for the transactions that a sync has committed."""

from collections.abc import Sequence

from coordd.errors import ConflictError, CoorddError
from coordd.messages.key_versions import KeyVersions, ListVersions
from coordd.processes.advice import shell_command
from coordd_cli.core.connect import Link
from coordd_cli.keys.sync.plan import SyncChange, split_into_transactions
from coordd_cli.keys.versions.cluster import read_for_advice


def undo_advice(link: Link, datacenter: str, prefix: str, commits: Sequence[tuple[int, Sequence[SyncChange]]]) -> str:
    """Return a sentence with the commands, newest first, or "" if no change has a version."""
    total = sum(len(changes) for _, changes in commits)
    try:
        counts = [_count_versions(link, prefix, *commit) for commit in commits]
    except ConflictError:  # the prefix is in a Raft group
        return ""
    except CoorddError:
        scope = "this, if the keys have versions"
    else:
        commits = [commit for commit, count in zip(commits, counts, strict=True) if count]
        scope = "this" if sum(counts) == total else f"the {sum(counts)} of {total} changes that have versions"
    commands = [_command(datacenter, prefix, *commit) for commit in reversed(commits)]
    return f"to undo {scope}: {'; '.join(commands)}" if commands else ""


def _count_versions(link: Link, prefix: str, index: int, changes: Sequence[SyncChange]) -> int:
    page = read_for_advice(link, ListVersions(prefix, recurse=True, index=index, limit=1), KeyVersions)
    keys = {change.key for change in changes}  # a Raft group's index may equal that of an unrelated change
    return sum(1 + version.others for version in page.versions if version.key in keys and not page.is_incomplete)


def _command(datacenter: str, prefix: str, index: int, changes: Sequence[SyncChange]) -> str:
    inverse = (SyncChange(change.key, None, change.old.value if change.old else None) for change in changes)
    options = ["--non-atomic"] if len(split_into_transactions(inverse)) > 1 else []
    options += ["--datacenter", datacenter] if datacenter else []
    return shell_command("coordctl kv undo {} --index {}", [prefix] if prefix else [], [index, *options])
