"""`coordctl kv copy` and `kv move`: the steps and output. `transfer.py` has the rules."""

import typer

from coordd.errors import ConflictError, CoorddError, DeniedError, InvalidError, reworded
from coordd_cli.core.call import Call, UsageError
from coordd_cli.core.exits import ExitCode
from coordd_cli.core.losses import connection_options
from coordd_cli.core.render import shortened
from coordd_cli.keys import expiring_keys
from coordd_cli.keys.sync import cluster
from coordd_cli.keys.sync import transfer_reads as reads
from coordd_cli.keys.sync.diff import change_document, change_lines, summary
from coordd_cli.keys.sync.plan import SyncChange, SyncPlan, atomicity_obstacle, split_into_transactions
from coordd_cli.keys.sync.transfer import Transfer, plan_transfer, select_sources
from coordd_cli.keys.sync.transfer_reads import resolve


def run_transfer(call: Call, requested: Transfer, *, apply: bool, non_atomic: bool, keep_slash: bool) -> None:
    transfer = _resolve(call, requested, keep_slash=keep_slash)
    link, connection = call.link, _connection_options(call)
    source = reads.source_result(link, transfer)
    expiring = expiring_keys.in_result(call, transfer.source, source)
    sources, skipped = select_sources(transfer, source.pairs, expiring)
    destination, is_filtered = reads.destination_result(link, transfer, sources)
    if current := destination.pairs:
        expiring |= expiring_keys.in_result(call, transfer.destination, destination)
    plan = plan_transfer(transfer, sources, skipped, current, expiring)
    transactions = split_into_transactions(plan.changes)
    too_large = "" if non_atomic else atomicity_obstacle(transactions)
    if apply and too_large:
        raise InvalidError(f"nothing was changed: {too_large}")
    has_versions = reads.will_have_versions(link, transfer, plan.changes)
    can_reverse = transfer.is_move and not current and not is_filtered
    undo = ""
    if apply and plan.changes:
        index = _apply(call, transactions)
        undo = reads.undo_by_versions(link, connection, index, plan.changes) if has_versions else ""
        undo = undo or (reads.undo_by_move(link, connection, transfer, sources) if can_reverse else "")
    _show(call, transfer, plan, {"skipped": skipped, "transactions": len(transactions), "undo": undo or None}, apply)
    _note_left_out(call, transfer, plan, skipped, expiring)
    call.render.note(too_large)
    if not plan.changes:
        return
    if not apply:
        if not has_versions and not can_reverse:
            exports = "; ".join(reads.export_commands(connection, transfer))
            call.render.note(f"there will be no exact undo; to keep the present keys, save the output of: {exports}")
        raise typer.Exit(ExitCode.DIFFERENT)
    call.render.note(f"to undo this: {undo}" if undo else "there is no exact undo for this")
    if transfer.is_move and (remaining := reads.remaining_sources(link, transfer)):
        call.render.note(f"warning: keys that were written during the move stay: {shortened(', '.join(remaining))}")


def _connection_options(call: Call) -> list[str]:
    """Return the options for a printed command. In another cluster, an undo would change unrelated keys."""
    options, datacenter = connection_options(call), call.settings.datacenter
    return list(dict.fromkeys([*options, f"--datacenter={datacenter}"])) if datacenter else options


def _resolve(call: Call, requested: Transfer, *, keep_slash: bool) -> Transfer:
    """Validate the names, and return them as the keyspace spells them. Raises: UsageError."""
    # An empty argument is usually an unset shell variable.
    if not requested.source.strip("/") or not requested.destination.strip("/"):
        raise UsageError("SOURCE and DEST must not be empty, or only slashes")
    if requested.is_prefix != requested.destination.endswith("/"):
        raise UsageError("SOURCE and DEST must be two keys, or two prefixes that both end with /")
    if requested.prune and not requested.is_prefix:
        raise UsageError("--prune requires two prefixes that end with /")
    transfer = requested if keep_slash else resolve(call.link, requested)
    if transfer.overlaps:
        raise UsageError(
            f"{transfer.source!r} and {transfer.destination!r} overlap; neither may equal or contain the other"
        )
    if transfer.source != requested.source:
        call.render.note(f"the source is {transfer.source}, without the first slash")
    return transfer


def _apply(call: Call, transactions: list[list[SyncChange]]) -> int:
    """Commit the transactions, and return the last index. Raises: the first error, with how to continue."""
    indexes: list[int] = []
    try:
        cluster.apply(call.link, transactions, indexes.append)
    except CoorddError as error:
        if not isinstance(error, ConflictError | DeniedError | InvalidError):
            advice = "a transaction may still take effect; to see what is left, repeat the command without --apply"
            raise reworded(error, f"{error}; {advice}") from error
        if indexes:
            raise reworded(error, f"{error}; to resume, repeat the command") from error
        if isinstance(error, ConflictError):
            advice = "if another client has changed a key, repeat the command, first without --apply"
            raise reworded(error, f"{error}; {advice}") from error
        raise
    return indexes[-1]


def _note_left_out(call: Call, transfer: Transfer, plan: SyncPlan, skipped: list[str], expiring: set[str]) -> None:
    if held := [key for key in skipped if key not in expiring]:
        call.render.note(f"keys of a session, lease or lock are skipped: {shortened(', '.join(held))}")
    expiring_keys.note(call, "are skipped", expiring.intersection(skipped))
    if plan.kept and not transfer.is_move:
        ttl = "have a TTL, or " if expiring else ""
        reason = f"they or their sources {ttl}belong to a session, lease or lock" if transfer.prune else "no --prune"
        call.render.note(f"other keys under DEST are kept ({reason}): {shortened(', '.join(plan.kept))}")


def _show(call: Call, transfer: Transfer, plan: SyncPlan, details: dict[str, object], applied: bool) -> None:
    if call.render.json:
        names = {"source": transfer.source, "destination": transfer.destination}
        changes = [{**change_document(change), "flags": change.flags} for change in plan.changes]
        counts = {"unchanged": plan.unchanged, "kept": plan.kept}
        call.render.record({**names, "applied": applied, "changes": changes, **counts, **details})
        return
    for change in plan.changes:
        print(*change_lines(change), sep="\n")
    print(summary(plan, applied=applied))
