"""The active feature level, which never decreases (rule 95). State from a newer level is
rejected."""

from coordd.errors import UnsupportedError
from coordd.messages import levels
from coordd.messages.command import Done, RaiseFeatureLevel
from coordd.state.access.acl import keep_password_salt
from coordd.state.backups import last_backup
from coordd.state.keys import held_keys
from coordd.state.locks import claims as lock_claims
from coordd.state.rows import Rows
from coordd.state.schema import SCHEMA_VERSION
from coordd.state.services import server_statuses


def raise_level(rows: Rows, command: RaiseFeatureLevel) -> Done:
    """Raise the feature level. Nothing happens if it is not higher. Raises: UnsupportedError."""
    if command.level <= rows.feature_level:
        return Done(rows.index, ok=False)
    require_supported(f"entry {rows.index} of the log", command.level)
    rows.feature_level = command.level
    server_statuses.wake_watchers(rows)
    if command.level >= levels.STORED_PASSWORD_SALT:
        keep_password_salt(rows.password_salts, rows.cluster_id())
    if command.level >= levels.FIFO_ETCD_CLAIMS and rows.key_history.count:
        lock_claims.close_free_locks(rows)
    held_keys.recount(rows)
    last_backup.initialize(rows)
    return Done(rows.index)


def require_format(path: str, version: int) -> None:
    """Raises: UnsupportedError if this version does not read state files of this format."""
    if version != SCHEMA_VERSION:
        raise UnsupportedError(f"{path} has state format {version}; this version of coordd reads {SCHEMA_VERSION}")


def require_supported(what: str, level: int) -> None:
    """Raises: UnsupportedError if the feature level is higher than this version knows."""
    if level > levels.SUPPORTED:
        raise UnsupportedError(
            f"{what} is of feature level {level}, this version of coordd supports level {levels.SUPPORTED}:"
            " install the version that the other servers run"
        )
