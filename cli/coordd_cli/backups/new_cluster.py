"""`coordctl operator recover --from`: begin a new cluster from a backup, without a running server."""

from datetime import UTC, datetime
from pathlib import Path

from coordd.backups import offline_restore
from coordd_cli.backups.coverage import highest_index
from coordd_cli.backups.moments import opened_offline
from coordd_cli.core import progress
from coordd_cli.core.call import Call

_RESTORING = "restoring rows"


def restore_first_server(
    call: Call, config: Path | None, source: Path, at: str, cluster: str, *, write: bool, lower_indexes: bool
) -> None:
    """Build the data directory of the server with this configuration file. Without `write`, only validate."""
    settings, token = offline_restore.read_settings(config), call.resolved.read_token()
    offline_restore.require_empty(settings.data_dir)  # before the log is replayed, which takes long
    public_key = offline_restore.cluster_key(settings)
    result: offline_restore.Plan | offline_restore.Restored
    with opened_offline(call, source, at, cluster) as backup, progress.phase("checking the backup"):
        fields = {"written": write, "backup_index": backup.first.meta.index, "public_key": public_key}
        known = highest_index(source)
        if write:
            result = offline_restore.restore(settings, backup, token, show_progress, known, lower_indexes=lower_indexes)
            fields |= {"cluster_id": result.cluster_id, "index": result.index}
        else:
            result = offline_restore.plan(settings, backup, token, known, lower_indexes=lower_indexes)
    for warning in result.warnings:
        call.render.note(f"warning: {warning}")
    time = datetime.fromtimestamp(result.time // 10**9, UTC).isoformat()
    outcome = f"{'Restored' if write else 'Would restore'} the writes up to {time} into {settings.data_dir}."
    call.render.done(outcome, time=time, warnings=result.warnings, **fields)
    if public_key:
        call.render.note(f"The secret's public key is {public_key}. Agents reconnect only if they know this key.")
    call.render.note(
        "Disable the old servers, and wait for the longest TTL of a lock. Then start this server, and add the others."
        if write
        else "Nothing was changed. Repeat the command with --write."
    )


def show_progress(done: int, total: int) -> None:
    """Show the progress of `offline_restore.restore`. Call this inside a `progress.phase`."""
    progress.update(_RESTORING, f"{done:,} of {total:,}")
