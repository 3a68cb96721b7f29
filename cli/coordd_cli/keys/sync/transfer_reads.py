"""Read what a copy or a move needs before its transactions, and what its undo needs afterwards.

No read is stale, whatever the settings say. A read for advice never fails the command.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from coordd.client.request_types import expect
from coordd.errors import CoorddError, DeniedError, NotFoundError
from coordd.messages.key_versions import KeyVersions, ListVersions
from coordd.messages.query import Keys, KvGet, KvList, KvPair, KvPairs
from coordd.processes.advice import command_line
from coordd_cli.core.connect import Link
from coordd_cli.keys import hidden_keys, leading_slash
from coordd_cli.keys.sync import cluster
from coordd_cli.keys.sync.plan import SyncChange
from coordd_cli.keys.sync.transfer import Transfer, fits_one_undo, inverse, reverse_is_atomic
from coordd_cli.keys.versions import cluster as versions
from coordd_cli.keys.versions import undo


def resolve(link: Link, transfer: Transfer) -> Transfer:
    """Drop the leading slash of a copy's source as `kv list` does, and check the names that change. Raises: UsageError."""
    source = transfer.source
    if transfer.is_move:
        leading_slash.check_deletion(link, source, is_prefix=transfer.is_prefix)
    else:
        source = leading_slash.prefix_to_list(link, source, "default")
    leading_slash.check_write(link, transfer.destination, is_prefix=transfer.is_prefix)
    return transfer._replace(source=source)


def source_result(link: Link, transfer: Transfer) -> KvPairs:
    """Return at least one key. Raises: NotFoundError; DeniedError if the token may not read all keys."""
    source = transfer.source
    if not transfer.is_prefix:
        if not (single := link.read(KvGet(source, with_expiry=True), KvPairs, "default")).pairs:
            raise NotFoundError(f"there is no key {source!r}; for a prefix, end both names with /")
        return single
    result = link.client.read(KvList(source, with_expiring=True))
    if result.filtered and not hidden_keys.may_read_all(link, source):
        raise DeniedError(f"permission to read all keys under {source!r} is required")
    if not (listed := expect(result.value, KvPairs)).pairs:
        raise NotFoundError(f"there are no keys under {source!r}")
    return listed


def destination_result(link: Link, transfer: Transfer, desired: Collection[str]) -> tuple[KvPairs, bool]:
    """Return the destination's readable keys, and whether it may have others. Raises: DeniedError."""
    if transfer.is_prefix:
        return cluster.read_listing(link, transfer.destination, desired, prune=transfer.prune)
    return link.read(KvGet(transfer.destination, with_expiry=True), KvPairs, "default"), False


def remaining_sources(link: Link, transfer: Transfer) -> list[str]:
    """Return the keys that the source has after a move, or none if the read fails."""
    with suppress(CoorddError):
        return _keys_of(link, transfer, transfer.source)
    return []


def will_have_versions(link: Link, transfer: Transfer, changes: Sequence[SyncChange]) -> bool:
    """Return whether `kv undo` is expected to restore every change."""
    written = {change.key for change in changes if change.new is not None or not transfer.is_move}
    sides = written, {change.key for change in changes} - written
    prefixes = [_shared_prefix(keys) for keys in sides if keys]
    with suppress(CoorddError):  # a Raft group refuses the query
        return fits_one_undo(changes) and all(
            versions.read_for_advice(link, ListVersions(prefix, limit=1), KeyVersions).is_enabled for prefix in prefixes
        )
    return False


def _shared_prefix(keys: Collection[str]) -> str:
    first, last = min(keys), max(keys)
    return next((first[:index] for index, character in enumerate(first) if character != last[index]), first)


def undo_by_versions(link: Link, connection: Sequence[str], index: int, changes: Sequence[SyncChange]) -> str:
    """Return the `kv undo` command, or "" unless it would restore exactly these changes. The command
    names no prefix: an undo of only the destination of a move would leave neither key."""
    with suppress(CoorddError):
        history = versions.read(link, ListVersions("", recurse=True, index=index, previous=True))
        planned = undo.make_plan(history.versions, versions.read_replaced(link, history.versions), is_one_key=False)
        if not history.is_incomplete and _contents(planned.plan.changes) == _contents(inverse(changes)):
            return _command(["undo", "--index", str(index)], connection, [])
    return ""


def undo_by_move(link: Link, connection: Sequence[str], transfer: Transfer, sources: Mapping[str, KvPair]) -> str:
    """Return the reverse move, or "" unless the destination has exactly the moved keys."""
    with suppress(CoorddError):
        if set(_keys_of(link, transfer, transfer.destination)) == sources.keys():
            options = ["--apply"] if reverse_is_atomic(transfer, sources) else ["--apply", "--non-atomic"]
            names = [transfer.destination, transfer.source]
            options += ["--keep-slash"] if transfer.source.startswith("/") else []
            return _command(["move", *options], connection, names)
    return ""


def export_commands(connection: Sequence[str], transfer: Transfer) -> list[str]:
    """Return the commands that print the keys which the transfer may change."""
    names = [transfer.source, transfer.destination] if transfer.is_move else [transfer.destination]
    return [_command(["export"], connection, [name]) for name in names]


def _command(words: list[str], connection: Sequence[str], names: list[str]) -> str:
    """Return a `kv` command. `connection` has the options that reach the same cluster."""
    verb, *options = [*words, *connection]
    arguments = [*options, "--", *names] if any(name.startswith("-") for name in names) else [*names, *options]
    return command_line(["coordctl", "kv", verb, *arguments])


def _contents(changes: Sequence[SyncChange]) -> dict[str, tuple[bytes | None, int]]:
    return {change.key: (change.new, change.flags or 0) for change in changes}


def _keys_of(link: Link, transfer: Transfer, name: str) -> list[str]:
    if transfer.is_prefix:
        return _read_names(link, name)
    return [pair.key for pair in link.read(KvGet(name), KvPairs, "default").pairs]


def _read_names(link: Link, prefix: str) -> list[str]:
    return list(expect(link.client.read(KvList(prefix, keys_only=True)).value, Keys).keys)
