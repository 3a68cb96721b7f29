"""Offline restore: build the data directory of a new cluster's first server from a backup.

The backup's sessions and locks are loaded into a state file, at an index above all indexes of the lost
cluster. The commands of an online restore (`state/backups/restore.py`) are then applied to that file, so
sessions are invalidated and their locks are delayed in the usual way. The log starts after that state,
as if a leader had sent it as a snapshot.
"""

import os
import pwd
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import msgspec

from coordd.backups.archive_file import Archive
from coordd.backups.with_groups import Backup, ShardMap, _chunks, partial_backup_error
from coordd.client.protocol.routing import INDEXES
from coordd.errors import ConflictError, DeniedError, InvalidError, UnsupportedError
from coordd.messages import levels
from coordd.messages.archive import BeginRestore, ClearRestore, FinishRestore, RestoreRows
from coordd.messages.command import Command, Done, Failure, RaiseFeatureLevel, encode
from coordd.messages.entry import CommandHeader, encode_command, encode_configuration
from coordd.resolver.host_address import advertise_address
from coordd.server.listeners import cluster_secret
from coordd.server.members.identity_check import own_key_pair, require_listed_key, require_own_name
from coordd.server.members.initial_acl import InitialAcl, read_initial_acl
from coordd.server.peers.foreign_clusters import new_cluster_id
from coordd.server.settings import ServerSettings
from coordd.settings.environment import SERVER, load_settings
from coordd.state.access.schema import TokenDetailsRow
from coordd.state.backups import export, loading
from coordd.state.backups.restore import offline_id
from coordd.state.file.state_file import META
from coordd.state.keys.schema import KvRow
from coordd.state.locks.claims import LOCK_KEY
from coordd.state.machine import Machine
from coordd.state.schema import ACCESS_CONTROL, ClockRow, MetaRow
from coordd.storage.failures import storing
from coordd.storage.files import as_owner, prepare_directory
from coordd.storage.log_store import LogStore
from coordd.storage.staging import require_empty as require_empty  # the CLI may not import storage
from coordd.storage.staging import staged
from coordd.transport.security import is_there, load_key_file
from coordd.types import Base, Configuration, HardState, Index, LogWrite, Member

Progress: TypeAlias = Callable[[int, int], None]
"""Receives the number of restored rows, and the number of all rows."""

_SECOND = 1_000_000_000
_DAY = 86_400 * _SECOND
_EPOCH = 1_767_225_600 * _SECOND
"""The start of 2026."""
_INDEXES_PER_S = 1 << 16
"""More entries than a cluster can commit in a second."""
_MARGIN = 1 << 28
"""How many entries are assumed to be missing from a backup if the clock gives no bound."""
_CLOCK_SKEW = 5 * _SECOND
"""How far the lost leader's clock may have been ahead of a correct one."""
_DOUBTFUL_AGE = 30 * _DAY
_SERVICE_USER = "coordd"
_CHUNKS_PER_CHECKPOINT = 32
_PRELOADED = frozenset(
    {"sessions", "session_details", "session_owners", "ending_sessions", "kv", "kv_delays", "held_keys"}
    | {"locks", "lock_grants", "lock_waiters", "lock_requests", "lost_locks"}
    | {"key_history", "timeline", "timeline_authors", "access_events", "clock"}
)
"""The tables that the restore is applied to. Other tables that are not archived describe the lost cluster,
and are dropped: deduplication, node owners, admission, groups, datacenters and mirrors."""


class Restored(NamedTuple):
    cluster_id: str
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used here
    """The last index of the new cluster."""
    time: int
    """The time of the last restored write, in nanoseconds since 1970."""
    warnings: tuple[str, ...]


class Plan(NamedTuple):
    first_index: Index
    time: int
    """See `Restored.time`."""
    initial_acl: InitialAcl | None
    warnings: tuple[str, ...]


# --- deciding ---------------------------------------------------------------------------------------------------------


def read_settings(file: Path | None, environ: Mapping[str, str] = os.environ) -> ServerSettings:
    """Read a server's configuration file, and the variables that override it. Without a file, the variables
    must have all settings. Raises: ConfigError."""
    return load_settings(ServerSettings, file, SERVER, environ)


def cluster_key(settings: ServerSettings) -> str:
    """Return the public key of the servers' shared secret, or "" if they have none. Raises: ConfigError."""
    secret = cluster_secret(settings)
    return secret.pair.public if secret else ""


def check(backup: Backup, token: str) -> None:
    """Verify that a cluster can begin from this backup, and that the token can manage that cluster.
    Raises: ConflictError, DeniedError, InvalidError, UnsupportedError, StorageError."""
    meta = backup.first.meta
    if meta.group_of:
        raise ConflictError(f"this backup has only the keys of the group {meta.cluster}: use one of {meta.group_of}")
    if missing := backup.missing():
        raise partial_backup_error(missing)
    if meta.feature_level > levels.SUPPORTED:
        raise UnsupportedError(
            f"the backup is of feature level {meta.feature_level}, and this version supports {levels.SUPPORTED}:"
            " install a later version"
        )
    if meta.access_control and not _is_management_token(backup.first, token):
        raise DeniedError("the restore requires a management token that is in the backup and has not expired")


def _is_management_token(archive: Archive, token: str) -> bool:
    position = MetaRow(META, acl_enabled=1, feature_level=archive.meta.feature_level)
    with (
        tempfile.TemporaryDirectory() as work,
        closing(_load(Path(work, "acl.db"), archive, ACCESS_CONTROL, position)) as machine,
    ):
        known = machine.authorizer(token)
    if known is None or not known[1].unrestricted:
        return False
    details = (TokenDetailsRow(*row) for _, rows in _tables(archive, {"token_details"}) for row in rows)
    return not any(row.accessor == known[0] and 0 < row.expires <= time.time_ns() for row in details)


def first_index(known: Index, written: int, now: int) -> tuple[Index, bool]:
    """Return the index at which a restored cluster starts, and whether the clock is behind.

    `known` is the highest index in any backup, and `written` the time of the last restored write. The index
    follows the clock, because a fixed jump would repeat fencing tokens if one backup is restored twice. The
    margin applies only if the clock is behind, because it moves indexes ahead of the clock, where the next
    restore may not reach them. Raises: ConflictError if the index would come close to the offset of Raft groups.
    """
    index = (now - _EPOCH) * _INDEXES_PER_S // _SECOND
    if is_behind := now < written - _CLOCK_SKEW or index < known + _INDEXES_PER_S:
        index = max(index, known + _MARGIN + max(0, now - written) * _INDEXES_PER_S // _SECOND)
    if index >= INDEXES // 2:
        raise ConflictError("this host's clock is decades ahead, and indexes are derived from it: set the clock")
    return index, is_behind


def choose_index(backup: Backup, known: Index, *, lower_indexes: bool) -> Index:
    """Return `first_index` for a backup. Raises: ConflictError, also for a clock that is behind, unless
    `lower_indexes` is set."""
    known = max(known, *(archive.meta.index for archive in (backup.first, *backup.groups.values())))
    index, is_behind = first_index(known, _last_write(backup), time.time_ns())
    if is_behind and not lower_indexes:
        raise ConflictError(
            "this host's clock is behind a backup's time or indexes, so fencing tokens of another restore may be"
            " issued again: set the clock, or pass --lower-indexes if the clock is right"
        )
    return index


def _last_write(backup: Backup) -> int:
    return max(archive.meta.time for archive in (backup.first, *backup.groups.values()))


def plan(
    settings: ServerSettings, backup: Backup, token: str, known: Index = 0, *, lower_indexes: bool = False
) -> Plan:
    """Validate a restore without changing anything. `known` is the highest index in other backups and logs.
    Raises: as `check` and `choose_index`, ConfigError, InUseError."""
    require_empty(settings.data_dir)
    require_own_name(settings)
    if not settings.has_secret or is_there(settings.key_file):
        require_listed_key(settings, load_key_file(settings.key_file).public)
    check(backup, token)
    acl = None if backup.first.meta.access_control else read_initial_acl(settings.initial_acl)
    index = choose_index(backup, known, lower_indexes=lower_indexes)
    return Plan(index, _last_write(backup), acl, tuple(_warnings(settings, backup, acl)))


def _warnings(settings: ServerSettings, backup: Backup, acl: InitialAcl | None) -> Iterator[str]:
    meta = backup.first.meta
    if (age := time.time_ns() - _last_write(backup)) > _DOUBTFUL_AGE:
        yield f"the backup is {age // _DAY} days old by this host's clock: check the backup and the clock"
    if meta.cluster not in ("", settings.cluster_name):
        yield f"the backup is from the cluster {meta.cluster}, but the new cluster is named {settings.cluster_name}"
    if acl is not None:
        yield "the backup has no access control, so [initial_acl] enables it: clients need new tokens"
        yield from acl.warnings
    elif not meta.access_control:
        yield "the backup has no access control, and the settings have no [initial_acl]: every client has full access"
    if backup.groups:
        yield (
            f"the keys of group {', '.join(backup.groups)} return to the root cluster: the indexes of queries for them"
            " decrease, so restart their watchers"
        )
    if not meta.others:
        yield "this kind of backup lacks locks and the settings of the watch history: check `coordctl operator history`"


# --- writing ----------------------------------------------------------------------------------------------------------


def restore(
    settings: ServerSettings,
    backup: Backup,
    token: str,
    progress: Progress = lambda done, total: None,
    known: Index = 0,
    *,
    lower_indexes: bool = False,
) -> Restored:
    """Make this stopped, empty server the only voter of a new cluster with the backup's data. If the
    process is killed, the server refuses to start until this is repeated. Raises: as `plan`."""
    planned, directory = plan(settings, backup, token, known, lower_indexes=lower_indexes), settings.data_dir
    addresses = advertise_address(settings.raft_advertised), advertise_address(settings.client_advertised)
    prepare_directory(directory)
    with as_owner(directory):
        owner, had_key = _new_owner(settings.key_file), is_there(settings.key_file)
        public_key = own_key_pair(settings).public
        if owner and (not had_key or settings.key_file.parent == directory):
            with storing(settings.key_file):
                os.lchown(settings.key_file, *owner)
        with staged(directory, owner) as staging, closing(LogStore.open(staging, settings.name)) as store:
            me = Member(store.identity.server, *addresses, public_key, voter=True)
            configuration = Configuration(new_cluster_id(time.time()), settings.cluster_name, (me,))
            base = _build_state(staging / f"state-0-{uuid.uuid4().hex}.db", backup, planned, configuration, progress)
            store.join(configuration.cluster_id)
            store.write([LogWrite(1, HardState(base.term), None)])
            store.install(base)
    return Restored(configuration.cluster_id, base.index, planned.time, planned.warnings)


def _new_owner(key_file: Path) -> tuple[int, int] | None:
    """Return the daemon's user and group id if the new files would otherwise belong to root."""
    if os.geteuid() != 0:
        return None
    if is_there(key_file) and (status := key_file.stat()).st_uid:
        return status.st_uid, status.st_gid
    with suppress(KeyError):
        user = pwd.getpwnam(_SERVICE_USER)
        return user.pw_uid, user.pw_gid
    return None


def _build_state(path: Path, backup: Backup, planned: Plan, configuration: Configuration, progress: Progress) -> Base:
    meta, start = backup.first.meta, planned.first_index
    term, now = meta.term + 1, max(time.time_ns(), planned.time)
    total = sum(sum(archive.meta.rows.values()) for archive in (backup.first, *backup.groups.values()))
    # During an upgrade, a group can be above its root cluster.
    level = max(archive.meta.feature_level for archive in (backup.first, *backup.groups.values()))
    position = MetaRow(META, start, term, now, topic_floor=start)
    with closing(_load(path, backup.first, _PRELOADED, position)) as machine:
        machine.apply(start + 1, [(term, encode_configuration(configuration))])
        # Below that level, etcd's passwords would not survive the new cluster id.
        _apply(machine, RaiseFeatureLevel(term, max(level, int(levels.STORED_PASSWORD_SALT))))
        _apply(machine, BeginRestore(offline_id(now), meta.info))
        count = done = 0
        for count, chunk in enumerate(_chunks(backup, "", ShardMap()), 1):
            _apply(machine, RestoreRows(offline_id(now), count - 1, chunk))
            done += sum(len(rows) for _, rows in export.decode(chunk))
            progress(done, total)
            if count % _CHUNKS_PER_CHECKPOINT == 0:
                machine.checkpoint()
        _apply(machine, FinishRestore(offline_id(now), count))
        while _apply(machine, ClearRestore()):
            pass
        for command in planned.initial_acl.commands() if planned.initial_acl else ():
            _apply(machine, command)
        machine.checkpoint()
        return Base(machine.applied, term, 1, configuration, start + 1, path.name)


def _apply(machine: Machine, command: Command) -> bool:
    """Apply a command, and return its result's `ok`. Raises: InvalidError if it is refused."""
    entry = encode_command(CommandHeader(machine.state_time), encode(command))
    result = machine.apply(machine.applied + 1, [(machine.applied_term, entry)])[0].result
    if isinstance(result, Failure):
        raise InvalidError(f"the backup can't be restored: {result.text}") from machine.fault
    return isinstance(result, Done) and result.ok


def _load(path: Path, archive: Archive, tables: Set[str], position: MetaRow) -> Machine:
    """Create a state file with some tables of an archive."""
    clock = ClockRow(position.state_time, position.applied_term, ahead=0)
    content = chain(_tables(archive, tables), [("clock", [tuple(clock)]), ("meta", [tuple(position)])])
    return loading.load(path, (msgspec.msgpack.encode([table]) for table in content))


def _tables(archive: Archive, names: Set[str]) -> Iterator[tuple[str, list[tuple[Any, ...]]]]:
    """Yield the rows of these tables in chunks. Keys are omitted unless they are locked or represent a lock."""
    for chunk in archive.chunks(others=True):
        for name, rows in export.decode(chunk):
            if name in names:
                yield name, [row for row in rows if name != "kv" or _is_lock(KvRow(*row))]


def _is_lock(row: KvRow) -> bool:
    return bool(row.session) or row.key.endswith(LOCK_KEY)
