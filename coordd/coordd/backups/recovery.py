"""Disaster recovery: bootstrap a new cluster from one surviving server after the quorum is
permanently lost.

It can't be proved which entries were committed, so an operator must decide (`coordctl operator
recover`):

1. `inspect_server` reads the data directory of a stopped server.
2. `plan` chooses the survivor with the newest log, and lists the steps for each host.
3. `force_new_cluster` rewrites that server's data directory.

The new cluster has a new id, and its first server a new incarnation. So the new cluster and servers
with the old log refuse each other (rules 75, 76). The other servers must join with empty data
directories.

Its log starts at an index that the lost servers have not reached, so no fencing token or revision
repeats (`state/backups/gaps.py`).
"""

import shutil
import time
from collections.abc import Sequence
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal, TypeAlias

import msgspec

from coordd.backups.offline_restore import first_index, read_settings
from coordd.errors import ConflictError, DamagedError, InvalidError, NotFoundError, StorageError
from coordd.messages import levels
from coordd.messages.command import RaiseFeatureLevel, encode
from coordd.messages.entry import COMMAND, CommandHeader, decode_command, encode_command, encode_configuration
from coordd.processes.advice import shell_command
from coordd.processes.file_access import exists, is_directory, is_file
from coordd.raft.quorum import has_quorum, voter_sets_of
from coordd.server.groups.settings import DIRECTORY, GroupSettings
from coordd.server.members.bootstrap_advice import add_peer
from coordd.server.peers.foreign_clusters import new_cluster_id
from coordd.server.settings import ServerSettings
from coordd.settings.config import load
from coordd.settings.formats import JOIN_PORT, split_seed
from coordd.state.machine import Machine
from coordd.state.machine import examine as examine_state
from coordd.storage.bootstrap import read_bootstrap
from coordd.storage.examine import HIGH_WATER, examine
from coordd.storage.files import DIRECTORY_MODE, DirectoryLock, as_owner, sync_directory, sync_path
from coordd.storage.identity import new_identity, read_identity, write_identity
from coordd.storage.journal import JOURNAL
from coordd.storage.log_store import LogStore
from coordd.storage.snapshot_store import SnapshotStore
from coordd.types import (
    BOOTSTRAP_TERM,
    Base,
    Configuration,
    HardState,
    Index,
    LogSlice,
    LogWrite,
    Member,
    Term,
    server_name,
)

BACKUP_DIRECTORY = "before-recovery"
"""Subdirectory of the data directory for a copy of the old files. Later copies get a number."""
_COPIED = ("identity.json", HIGH_WATER, JOURNAL, "raft.db*", "state-*")
_TAIL_BYTES = 1 << 20
_WRONG_CLOCK = (
    "this host's clock is behind the log's index or decades ahead, so fencing tokens may be issued again:"
    " set the clock, or pass --lower-indexes if the clock is right"
)
_NEW_KEY = ", after `coordctl keygen generate --out KEY_FILE` and with the new public key in its config"

Joining: TypeAlias = Literal["key", "new key", "secret", "group"]
"""How an emptied server joins: with its old key pair, with a new pair from the operator, with a pair
that it generates because it has the shared secret, or automatically as a member of a Raft group."""


class Survivor(msgspec.Struct, frozen=True, order=True):
    """The last position in a survivor's log. Operators pass it between hosts as `name/term/index`.
    The log with the higher last term is newer; with equal terms, the longer one (thesis 3.6.1)."""

    term: Term
    index: Index
    name: str

    def __str__(self) -> str:
        return f"{self.name}/{self.term}/{self.index}"

    @classmethod
    def parse(cls, text: str) -> Survivor:
        """Read the form `name/term/index`. Raises: InvalidError."""
        name, *numbers = text.split("/")
        if not name or len(numbers) != 2 or not all(number.isascii() and number.isdigit() for number in numbers):
            raise InvalidError(f"invalid survivor {text[:64]!r}: expected NAME/TERM/INDEX, as `recover` prints it")
        return cls(int(numbers[0]), int(numbers[1]), name)


class DirectoryContent(msgspec.Struct, frozen=True):
    """The content of a stopped server's data directory."""

    directory: Path
    member: Member
    configuration: Configuration
    end: Survivor
    committed: Index
    """Entries up to this index are known to be committed."""
    written: str
    """The time of the last write in the log; "" if the end of the log has none."""
    damage: str
    """What is wrong with the log or the state; "" if both are complete."""
    joining: Joining = "key"
    seeds: tuple[str, ...] = ()
    """The server's setting `join`, if it has a secret."""
    join_port: int = JOIN_PORT


class Plan(msgspec.Struct, frozen=True):
    chosen: str
    lost: tuple[str, ...]
    """Members that are not among the survivors."""
    may_be_lost: tuple[str, ...]
    steps: tuple[tuple[str, str], ...]
    """Pairs of a host and what to do there, in order."""


# --- inspecting -------------------------------------------------------------------------------------------------------


def inspect_server(config: Path | None) -> DirectoryContent:
    """Read the data directory of the stopped server with this configuration file, without changing
    it. Variables override the file, except for a Raft group's server, which does not get them.
    Raises: ConfigError, InUseError, NotFoundError, DamagedError, StorageError."""
    if config is not None and config.resolve().parent.parent.name == DIRECTORY:
        settings: ServerSettings = load(GroupSettings, config)
    else:
        settings = read_settings(config)
    directory = settings.data_dir
    if not is_directory(directory):
        raise NotFoundError(f"{directory} does not exist: nothing of this server is left")
    with as_owner(directory):
        lock = DirectoryLock(directory)
        try:
            port = int(settings.join_listen_address.rpartition(":")[2] or JOIN_PORT)
            return _inspect(directory, settings.name, _joining(settings), settings.seeds, port)
        finally:
            lock.undo()


def _joining(settings: ServerSettings) -> Joining:
    if isinstance(settings, GroupSettings):
        return "group"
    if settings.has_secret:
        return "secret"
    return "new key" if settings.key_file.is_relative_to(settings.data_dir) else "key"


def _inspect(directory: Path, name: str, joining: Joining, seeds: tuple[str, ...], join_port: int) -> DirectoryContent:
    identity = read_identity(directory, name)
    examined = examine(directory, identity is not None, _TAIL_BYTES)
    if identity is None or examined is None or examined[1].recovered.newest_configuration is None:
        raise NotFoundError(f"{directory} belongs to no cluster yet: nothing of this server is left")
    recovered = examined[1].recovered
    configuration = recovered.newest_configuration
    assert configuration is not None
    # If log and identity name different clusters, `force_new_cluster` was interrupted and must be
    # repeated.
    interrupted = identity.cluster_id not in ("", configuration.cluster_id)
    member = configuration.named(name) if interrupted else configuration.member(identity.server)
    if member is None:
        raise ConflictError(f"{name} was removed from its cluster before: choose among the others")
    damage = "its log lacks entries that it had acknowledged" if recovered.forgot else ""
    if recovered.last_term == BOOTSTRAP_TERM and read_bootstrap(directory, identity.server).configuration is None:
        damage = "it may lack some of the cluster's first entries, which enable access control"
    if recovered.base.state_file:
        try:
            examine_state(str(directory / recovered.base.state_file))
        except DamagedError as error:
            damage = str(error)
    end = Survivor(recovered.last_term, recovered.tail.last, name)
    written, commit = _last_write(recovered.tail), recovered.hard_state.commit
    return DirectoryContent(directory, member, configuration, end, commit, written, damage, joining, seeds, join_port)


def _last_write(tail: LogSlice) -> str:
    for entry in reversed(tail.entries):
        if entry[0] == COMMAND and (header := decode_command(entry)[0]).state_time:
            return datetime.fromtimestamp(header.state_time // 10**9, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    return ""


# --- deciding ---------------------------------------------------------------------------------------------------------


def plan(content: DirectoryContent, survivors: Sequence[Survivor]) -> Plan:
    """Return the steps for the operator. `content` is from the local server, which must be among
    the survivors. Raises: ConflictError, NotFoundError."""
    members = {member.name: member for member in content.configuration.members}
    names = [survivor.name for survivor in survivors]
    for name in names:
        if name not in members:
            raise NotFoundError(
                f"{name} is not a member of this cluster, whose members are {', '.join(sorted(members))}"
            )
    if len(set(names)) < len(names):
        raise ConflictError("a survivor is named twice")
    if content.end not in survivors:
        raise ConflictError(f"also list this server, with its current position: {content.end}")
    if has_quorum(voter_sets_of(content.configuration), lambda server: server_name(server) in names):
        raise ConflictError(f"a majority is left ({', '.join(names)}): start it, and nothing is lost")
    chosen = max(survivors)
    lost = tuple(sorted(set(members) - set(names)))
    steps = [
        (name, "stop the server permanently, if it runs anywhere, move its data directory away, and keep it")
        for name in sorted(lost)
    ]
    steps.append((chosen.name, shell_command("coordctl operator recover {} --write", list(survivors))))
    steps.append((chosen.name, "start the server: it leads a single-server cluster"))
    key = _NEW_KEY if content.joining == "new key" else ""
    for name in [*sorted(set(names) - {chosen.name}), *lost]:
        preparation = "" if name in lost else "stop the server, move its data directory away, and keep it; "
        preparation += _settings_step(content, members[chosen.name])
        steps.append((name, f"{preparation}start the server with an empty data directory{key}"))
        if adding := _adding_step(members[name], content.joining):
            steps.append((chosen.name, adding))
    return Plan(chosen.name, lost, _may_be_lost(content, chosen), tuple(steps))


def _settings_step(content: DirectoryContent, first: Member) -> str:
    """Return which settings make an emptied server join `first`, and keep it from bootstrapping. The
    other hosts' files may differ from this one, so the step is never left out."""
    if content.joining == "group":
        return ""
    if content.joining != "secret":
        table = f'join = {{ address = "{first.client_address}", public_key = "{first.public_key}" }}'
        return f"in its settings, replace bootstrap, [[servers]] and [join] with `{table}`, then "
    unlisted = f"{first.name}={first.raft_address.rpartition(':')[0]}:{content.join_port}"
    is_listed = any(split_seed(seed)[0] == first.name for seed in content.seeds)
    seeds = ", ".join(f'"{seed}"' for seed in (content.seeds if is_listed else (*content.seeds, unlisted)))
    return f"in its settings, set `expect = 0` and `join = [{seeds}]`, then "


def _adding_step(member: Member, joining: Joining) -> str:
    """Return how the operator adds an emptied server, or "" if it joins automatically."""
    from_log = f"run the `add-peer` command from the log of {member.name}"
    as_standby = f"if autopilot admits {member.name} as a standby instead, raise MinQuorum to make it a voter"
    steps = {"key": add_peer(member, replaces=False), "new key": from_log, "secret": f"{from_log}; {as_standby}"}
    return steps.get(joining, "")


def _may_be_lost(content: DirectoryContent, chosen: Survivor) -> tuple[str, ...]:
    warnings = [
        f"Everything written after entry {chosen.index} of term {chosen.term} is lost: only the lost servers had it."
    ]
    if chosen.name == content.end.name:
        if content.written:
            lag = "That is the cluster's own time, which may be behind."
            warnings.append(f"The last write that is left was made at or after {content.written}. {lag}")
        if content.committed < chosen.index:
            warnings.append(f"Entries after {content.committed} may never have been acknowledged, but now take effect.")
        if _next_index(chosen.index)[1]:
            warnings.append(f"Before you use --write, note that {_WRONG_CLOCK}.")
    warnings.append("Indexes, etcd revisions and fencing tokens jump ahead: programs must store them in 64 bits.")
    return tuple(warnings)


def _next_index(last: Index) -> tuple[Index, bool]:
    """Return the new cluster's first index, and whether the clock is unusable for choosing it."""
    now = time.time_ns()
    try:
        return first_index(last, now, now)
    except ConflictError:  # the clock is decades ahead
        return first_index(last, 0, 0)


def require_usable_clock(content: DirectoryContent) -> None:
    """Raise ConflictError if the new cluster's first index can't be taken from the clock."""
    if _next_index(content.end.index)[1]:
        raise ConflictError(_WRONG_CLOCK)


# --- writing ----------------------------------------------------------------------------------------------------------


def force_new_cluster(content: DirectoryContent, *, lower_indexes: bool = False) -> Path:
    """Make this server a single-node cluster with all its data, and return the directory with a
    copy of the old files. If this is interrupted, the server refuses to start until it is repeated.
    `lower_indexes` accepts a wrong clock. Raises: ConflictError, InUseError, StorageError."""
    if content.damage:
        raise ConflictError(
            f"{content.member.name} can't be the first server of a new cluster: {content.damage}; choose the next newest"
        )
    if not lower_indexes:
        require_usable_clock(content)
    with as_owner(content.directory):
        return _force_new_cluster(content)


def _force_new_cluster(content: DirectoryContent) -> Path:
    directory, name = content.directory, content.member.name
    lock = DirectoryLock(directory)
    try:
        if _inspect(directory, name, content.joining, content.seeds, content.join_port) != content:
            raise ConflictError(f"{directory} has changed since it was inspected: start again")
        backup = _copy(directory)
        identity = msgspec.structs.replace(new_identity(name), boot=1, cluster_id=new_cluster_id(time.time()))
        write_identity(directory, identity)
    finally:
        lock.release()
    me = msgspec.structs.replace(content.member, id=identity.server, voter=True, promote=False, replaces=None)
    me = msgspec.structs.replace(me, standby=msgspec.UNSET)
    _restart_log(directory, name, Configuration(identity.cluster_id, content.configuration.cluster_name, (me,)))
    return backup


def _restart_log(directory: Path, name: str, configuration: Configuration) -> None:
    """Apply the whole log, skip the lost servers' indexes, and apply the new configuration in a term that
    never had a leader. Then restart the log after that state, as after a snapshot.

    Before the configuration changes, the feature level rises to the first one at which the state keeps
    the cluster id with which passwords are salted. It rises no further, because an upgrade may be held.
    """
    with closing(LogStore.open(directory, name)) as store:
        recovered = store.recover()
        state_file = recovered.base.state_file or SnapshotStore(directory).new_name(0)
        with closing(Machine.open(str(directory / state_file))) as machine:
            _apply_log(store, machine)
            # After an interrupted recovery, the state is ahead of the log.
            term = max(recovered.hard_state.term, recovered.last_term, machine.applied_term) + 1
            machine.skip_to(max(_next_index(store.last)[0], machine.applied + 1), term)
            rise = encode(RaiseFeatureLevel(term, int(levels.STORED_PASSWORD_SALT)))
            entries = encode_command(CommandHeader(state_time=0), rise), encode_configuration(configuration)
            machine.apply(machine.applied + 1, [(term, entry) for entry in entries])
            if not machine.checkpoint():
                raise StorageError(f"{directory / state_file} can't be checkpointed: close its readers, and try again")
            base = Base(machine.applied, term, 1, configuration, machine.applied, state_file)
        store.write([LogWrite(1, HardState(term, None, recovered.hard_state.commit), None)])
        store.install(base)


def _apply_log(store: LogStore, machine: Machine) -> None:
    while machine.applied < store.last:
        if (read := store.read(machine.applied + 1, _TAIL_BYTES)) is None:
            raise DamagedError(f"the state in {store.directory} is older than its log: choose the next newest")
        chunk = read[1]
        machine.apply(chunk.first, zip(chunk.terms(), chunk.entries, strict=True))
        machine.checkpoint()


def _copy(directory: Path) -> Path:
    """Copy the server's files into a new directory. Raises: StorageError, with nothing changed."""
    backup = next(path for number in range(1, 1000) if not exists(path := directory / _backup_name(number)))
    files = sorted({path for pattern in _COPIED for path in directory.glob(pattern) if is_file(path)})
    try:
        backup.mkdir(DIRECTORY_MODE)
        for path in files:
            shutil.copy2(path, backup / path.name)
            sync_path(backup / path.name)
        sync_directory(backup)
        sync_directory(directory)
    except OSError as error:
        shutil.rmtree(backup, ignore_errors=True)
        raise StorageError(f"no copy of {directory} can be made, so nothing was changed: {error}") from error
    return backup


def _backup_name(number: int) -> str:
    return BACKUP_DIRECTORY if number == 1 else f"{BACKUP_DIRECTORY}-{number}"
