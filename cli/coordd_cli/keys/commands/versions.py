"""`coordctl kv versions`, `kv history` and `kv undo`: the options and output."""

from typing import TYPE_CHECKING, Annotated, cast

import typer

from coordd import limits
from coordd.errors import ConflictError, InvalidError, NotFoundError
from coordd.messages import key_versions as m
from coordd.messages.client import Consistency
from coordd.messages.command import Done
from coordd.messages.query import KvGet, KvPairs
from coordd_cli.core import grace_period
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.parsing import completion
from coordd_cli.core.parsing.command_groups import noun
from coordd_cli.core.parsing.values import duration
from coordd_cli.core.render import as_object, shortened
from coordd_cli.keys import hidden_keys, leading_slash
from coordd_cli.keys.commands.kv import Key, app
from coordd_cli.keys.versions.retention import describe_loss, format_age

if TYPE_CHECKING:
    from coordd_cli.keys.versions.undo import Undo

versions = noun("Choose the prefixes whose keys have versions, for `kv history` and `kv undo`.")
app.add_typer(versions, name="versions")

Prefix = Annotated[str, typer.Argument(help="The key prefix; '' for all keys.", autocompletion=completion.keys)]
KeyOrPrefix = Annotated[
    str, typer.Argument(help="A key, or a prefix that ends with /.", autocompletion=completion.keys)
]


@versions.command("on")
@command
def on(
    call: Call,
    prefix: Prefix,
    keep: Annotated[
        int | None,
        typer.Option(
            min=0, max=limits.KEY_VERSIONS.size, show_default=str(m.DEFAULT_KEEP), help="How many versions a key keeps."
        ),
    ] = None,
    max_age: Annotated[
        int | None,
        duration(
            "How long a version is kept after it was replaced; a plain number is seconds.",
            default=f"{m.DEFAULT_MAX_AGE_MS // m.DAY_MS}d",
        ),
    ] = None,
    max_mib: Annotated[
        int | None,
        typer.Option(
            min=0, max=1 << 20, show_default=str(m.DEFAULT_MAX_BYTES >> 20), help="Total size of the prefix's versions."
        ),
    ] = None,
    yes: grace_period.Yes = False,
    keep_slash: leading_slash.KeepSlash = False,
) -> None:
    """Record the value, time and author of each change under a prefix. Run it again to change a limit.

    In a terminal, a lower age or size that may erase versions first waits five seconds for Ctrl-C.
    """
    from coordd_cli.keys.versions.cluster import known_prefixes

    if prefix.startswith("/") and not keep_slash and all(row.prefix != prefix for row in known_prefixes(call.link)):
        leading_slash.check_directory(call.link, prefix)
    enable = m.EnableVersions(prefix, keep, max_age, None if max_mib is None else max_mib << 20)
    loss = describe_loss(enable, known_prefixes(call.link)) if max_age or max_mib else ""
    if loss and grace_period.applies(yes=yes):
        grace_period.wait(call, f"erase {loss}")
    done = call.link.write(enable, Done)
    call.render.done(f"versions are on for {prefix or 'all keys'}", prefix=prefix, index=done.index)
    if loss:
        call.render.note(f"warning: {loss} are erased, now and from now on")


@versions.command("off")
@command
def off(call: Call, prefix: Prefix) -> None:
    """Stop recording versions for a prefix. Existing versions stay until its maximum age has passed."""
    from coordd.client.request_types import expect

    done = call.link.write(m.DisableVersions(prefix), Done)
    call.render.done(f"versions are off for {prefix or repr('')}", prefix=prefix, index=done.index)
    if expect(call.link.client.read(m.ListVersions(prefix, recurse=True, limit=1)).value, m.KeyVersions).is_enabled:
        call.render.note("another prefix still covers such keys: coordctl kv versions list")


@versions.command("list")
@command
def list_(call: Call) -> None:
    """List the prefixes that have versions, with their limits and size."""
    prefixes = call.link.read(m.ListVersionedPrefixes(), m.VersionedPrefixes).prefixes
    if call.link.filtered and not prefixes:
        hidden_keys.require_some(call.link, "", cast(Consistency, call.settings.consistency))
    rows = map(as_object if call.render.json else _prefix_cells, prefixes)
    call.render.rows(rows, ["prefix", "enabled", "keep", "max_age", "versions", "size"])


def _prefix_cells(row: m.VersionedPrefix) -> dict[str, object]:
    return {
        "prefix": row.prefix or "(all keys)",
        "enabled": row.is_enabled,
        "keep": row.keep,
        "max_age": format_age(row.max_age_ms),
        "versions": row.versions,
        "size": f"{row.bytes / 2**20:.1f} of {row.max_bytes >> 20} MiB",
    }


@versions.command("purge")
@command
def purge(call: Call, key: Key) -> None:
    """Delete all versions of a key, such as a secret that was written by mistake. Overwrite or delete the key first."""
    count, done = _purge(call, key)
    if not count:
        hint = f"{key[1:]} is a different key" if key.startswith("/") else "purge takes one key, and no prefix"
        raise NotFoundError(f"nothing was purged: the key {key!r} has no versions; {hint}")
    call.render.done(f"{key}: versions purged: {count}", key=key, versions=count, index=done.index)
    call.render.note(
        "the Raft log, backups and the history for watches may still hold the values, so replace a leaked secret",
        "a mirror with versions keeps its own: purge the key there too",
    )
    if call.link.read(KvGet(key), KvPairs, "default").pairs:
        call.render.note("the key keeps its present value, and its next change saves that as a version")


def _purge(call: Call, key: str) -> tuple[int, Done]:
    count = 0
    while not (done := call.link.write(m.PurgeVersions(key), Done)).ok:
        count += done.version
    return count + done.version, done


@app.command("history")
@command
def history(
    call: Call,
    key: KeyOrPrefix = "",
    recurse: Annotated[bool, typer.Option("--recurse", help="Treat KEY as a prefix, even without the /.")] = False,
    diff: Annotated[bool, typer.Option("--diff", help="Show the difference that each change made.")] = False,
    limit: Annotated[int, typer.Option(min=1, help="Maximum number of versions.")] = 100,
) -> None:
    """Show who changed a key, or the keys under a prefix, the newest first. Exit code 3 if there are no versions."""
    from coordd_cli.keys.versions import cluster, display

    recurse = recurse or _is_prefix(key)
    query = m.ListVersions(key, recurse, previous=diff or call.render.json)
    result = cluster.read(call.link, query, limit, cast(Consistency, call.settings.consistency))
    if diff and not call.render.json:
        for version in result.versions:
            print(*display.diff_lines(version), sep="\n")
    else:
        rows = [
            display.document(version) if call.render.json else display.cells(version) for version in result.versions
        ]
        call.render.rows(rows, ["index", "time", "by", *(["key"] if recurse else []), "change"])
    if result.has_more:
        call.render.note(f"there are more than {limit} versions: raise --limit")
    if not result.is_enabled:
        call.render.note("versions are off here, so later changes are missing")


def _is_prefix(key: str) -> bool:
    return key[-1:] in ("", "/")


@app.command("undo")
@command
def undo(
    call: Call,
    key: Annotated[
        str | None,
        typer.Argument(help="The key. With --index, also a prefix that ends with /.", autocompletion=completion.keys),
    ] = None,
    index: Annotated[
        int | None,
        typer.Option(min=1, max=m.MAX_INDEX, help="Undo everything that this index of `kv history` changed."),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the difference.")] = False,
    non_atomic: Annotated[
        bool, typer.Option("--non-atomic", help="Use several transactions if the changes don't fit in one.")
    ] = False,
) -> None:
    """Undo the last change of a key, or everything that one index changed, in one transaction.

    Nothing is written if a key differs from what the change left, or a version is gone, so undo the newest change first.
    To resume an interrupted --non-atomic, repeat it.
    """
    from coordd_cli.keys.sync.cluster import apply
    from coordd_cli.keys.sync.plan import atomicity_obstacle, split_into_transactions
    from coordd_cli.keys.versions import cluster
    from coordd_cli.keys.versions.undo import make_plan, require_last_change

    if key is None and index is None:
        raise UsageError("give a key, or --index with an index from `coordctl kv history`")
    recurse = index is not None and _is_prefix(key or "")
    query = m.ListVersions(key or "", recurse, index or 0, previous=True)
    result = cluster.read(call.link, query) if recurse else cluster.read(call.link, query, limit=1)
    if result.name != query.key:
        raise leading_slash.refusal(query.key, f"only {result.name!r} has such versions", has_option=False)
    if recurse and result.is_incomplete:
        raise ConflictError(f"nothing was changed: some versions of index {index} are gone; undo single keys instead")
    planned = make_plan(result.versions, cluster.read_replaced(call.link, result.versions), is_one_key=not recurse)
    if index is None:
        require_last_change(result.versions[0])
    transactions = split_into_transactions(planned.plan.changes)
    obstacle = "" if non_atomic else atomicity_obstacle(transactions)
    if not dry_run:
        if obstacle:
            raise InvalidError(f"nothing was changed: {obstacle}")
        apply(call.link, transactions)
    _show(call, planned, len(transactions), applied=not dry_run)
    call.render.note(obstacle)
    if key is None:
        readable = ", and that the token may read" if result.is_filtered else ""
        call.render.note(f"this covers only the keys that have versions{readable}")
    if index is None and (others := result.versions[0].others):
        call.render.note(
            f"other keys in the same change: {others}; --index {planned.change_index} without a key undoes all"
        )


def _show(call: Call, planned: Undo, transactions: int, *, applied: bool) -> None:
    from coordd_cli.keys.sync.diff import change_document, change_lines, summary

    plan = planned.plan
    if call.render.json:
        changes = [change_document(change) for change in plan.changes]
        counts = {"unchanged": plan.unchanged, "left_out": plan.kept, "transactions": transactions}
        call.render.record({"index": planned.change_index, "applied": applied, "changes": changes, **counts})
    else:
        for change in plan.changes:
            print(*change_lines(change), sep="\n")
        print(f"undo of index {planned.change_index}: {summary(plan, applied=applied)}")
    if plan.kept:
        names = f"{shortened(', '.join(plan.kept))} ({len(plan.kept)} in all)"
        call.render.note(f"keys with a TTL and keys of a session, lease or lock are left out: {names}")
    for change in plan.changes:
        if change.is_large and change.flags != (change.old.flags if change.old else 0):
            call.render.note(
                f"the flags of {change.key} are not restored: its value is too large for a write with flags"
            )
    for key in planned.now_permanent:
        call.render.note(f"{key} had a session, lease or TTL, and without one it does not expire")
