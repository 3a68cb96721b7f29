"""Founds a new cluster from one surviving server, after most servers were lost for good.

Nobody can prove what was committed, so an operator must decide (`coordctl operator recover`):

1. `look` tells what the folder of a stopped server holds.
2. `plan` tells which survivor has the newest log, and what to do on each host.
3. `found_anew` changes the folder of that server.

The new cluster has a new id, and its first server a new incarnation. So servers that still have the
old log and the new cluster refuse each other (rules 75, 76). The others must join empty.
"""

import shutil
import uuid
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from coordd.errors import ConflictError, DamagedError, InvalidError, NotFoundError, StorageError
from coordd.messages import levels
from coordd.messages.command import RaiseFeatureLevel, encode
from coordd.messages.entry import COMMAND, CommandHeader, decode_command, encode_command, encode_configuration
from coordd.processes.file_access import exists, is_directory, is_file
from coordd.raft.quorum import has_quorum, voter_sets_of
from coordd.server.groups.settings import DIRECTORY, GroupSettings
from coordd.server.settings import ServerSettings
from coordd.settings.config import load
from coordd.state.machine import examine as examine_state
from coordd.storage.examine import HIGH_WATER, examine
from coordd.storage.files import DIRECTORY_MODE, DirectoryLock, as_owner, sync_directory, sync_path
from coordd.storage.identity import new_identity, read_identity, write_identity
from coordd.storage.journal import JOURNAL
from coordd.storage.log_store import LogStore
from coordd.types import Configuration, HardState, Index, LogSlice, LogWrite, Member, Term, server_name

KEPT = "before-recovery"
"""Folder in the data folder for a copy of the old files. Later copies get a number."""
_COPIED = ("identity.json", HIGH_WATER, JOURNAL, "raft.db*", "state-*")
_TAIL_BYTES = 1 << 20


class Survivor(msgspec.Struct, frozen=True, order=True):
    """The end of a survivor's log. Operators carry it from host to host as `name/term/index`. The
    log with the greater last term is newer, and of equal terms the longer one (thesis 3.6.1)."""

    term: Term
    index: Index
    name: str

    def __str__(self) -> str:
        return f"{self.name}/{self.term}/{self.index}"

    @classmethod
    def parse(cls, text: str) -> "Survivor":
        """Read the form `name/term/index`. Raises: InvalidError."""
        name, *numbers = text.split("/")
        if not name or len(numbers) != 2 or not all(number.isascii() and number.isdigit() for number in numbers):
            raise InvalidError(f"{text[:64]!r} is no survivor: one is written name/term/index, as `recover` prints it")
        return cls(int(numbers[0]), int(numbers[1]), name)


class DirectoryContent(msgspec.Struct, frozen=True):
    """The content of a stopped server's folder."""

    folder: Path
    member: Member
    configuration: Configuration
    end: Survivor
    committed: Index
    """Entries up to this index are known to be committed."""
    written: str
    """When the last write in the log was made; "" if the end of the log has none."""
    damage: str
    """What is wrong with the log or the state; "" if both are complete."""


class Plan(msgspec.Struct, frozen=True):
    chosen: str
    lost: tuple[str, ...]
    """Members that are not among the survivors."""
    may_be_lost: tuple[str, ...]
    steps: tuple[tuple[str, str], ...]
    """Pairs of a host and what to do there, in order."""


# --- looking ----------------------------------------------------------------------------------------------------------


def look(config: Path) -> DirectoryContent:
    """Read the folder of the stopped server with this configuration file, without changing it.
    Raises: ConfigError, InUseError, NotFoundError, DamagedError, StorageError."""
    kind = GroupSettings if config.resolve().parents[1].name == DIRECTORY else ServerSettings
    settings = load(kind, config)
    directory = settings.data_dir
    if not is_directory(directory):
        raise NotFoundError(f"{directory} does not exist: nothing of this server is left")
    with as_owner(directory):
        lock = DirectoryLock(directory)
        try:
            return _look(directory, settings.name)
        finally:
            lock.undo()


def _look(directory: Path, name: str) -> DirectoryContent:
    identity = read_identity(directory, name)
    examined = examine(directory, identity is not None, _TAIL_BYTES)
    if identity is None or examined is None or examined[1].recovered.newest_configuration is None:
        raise NotFoundError(f"{directory} belongs to no cluster yet: nothing of this server is left")
    recovered = examined[1].recovered
    configuration = recovered.newest_configuration
    assert configuration is not None
    # If log and identity name different clusters, `found_anew` was interrupted and must be repeated.
    begun = identity.cluster_id not in ("", configuration.cluster_id)
    member = configuration.named(name) if begun else configuration.member(identity.server)
    if member is None:
        raise ConflictError(f"{name} was removed from its cluster before: choose among the others")
    damage = "its log lacks entries that it had acknowledged" if recovered.forgot else ""
    if recovered.base.state_file:
        try:
            examine_state(str(directory / recovered.base.state_file))
        except DamagedError as error:
            damage = str(error)
    end = Survivor(recovered.last_term, recovered.tail.last, name)
    written = _last_write(recovered.tail)
    return DirectoryContent(directory, member, configuration, end, recovered.hard_state.commit, written, damage)


def _last_write(tail: LogSlice) -> str:
    for entry in reversed(tail.entries):
        if entry[0] == COMMAND:
            header, _ = decode_command(entry)
            return datetime.fromtimestamp(header.state_time // 10**9, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    return ""


# --- deciding ---------------------------------------------------------------------------------------------------------


def plan(found: DirectoryContent, survivors: Sequence[Survivor]) -> Plan:
    """Return what the operator must do. `found` is from the server where the operator is, which
    must be among the survivors. Raises: ConflictError, NotFoundError."""
    members = {member.name: member for member in found.configuration.members}
    names = [one.name for one in survivors]
    for name in names:
        if name not in members:
            raise NotFoundError(f"{name} is no member of this cluster: it has {', '.join(sorted(members))}")
    if len(set(names)) < len(names):
        raise ConflictError("a survivor is named twice")
    if found.end not in survivors:
        raise ConflictError(f"name this server as it is now, too: {found.end}")
    if has_quorum(voter_sets_of(found.configuration), lambda server: server_name(server) in names):
        raise ConflictError(f"a majority is left ({', '.join(names)}): start it, and nothing is lost")
    chosen = max(survivors)
    lost = tuple(sorted(set(members) - set(names)))
    word = " ".join(map(str, survivors))
    steps = [
        (name, "stop the server for good, if it runs anywhere, and move its data folder away") for name in sorted(lost)
    ]
    steps.append((chosen.name, f"coordctl operator recover {word} --write"))
    steps.append((chosen.name, "start the server: it leads a cluster of its own, and answers"))
    for name in [*sorted(set(names) - {chosen.name}), *lost]:
        member = members[name]
        aside = "" if name in lost else "stop the server, move its data folder away, and "
        steps.append((name, f"{aside}start the server with an empty data folder"))
        adding = f"--raft {member.raft_address} --client {member.client_address} --public-key '{member.public_key}'"
        steps.append((chosen.name, f"coordctl operator raft add-peer {name} {adding}"))
    return Plan(chosen.name, lost, _may_be_lost(found, chosen), tuple(steps))


def _may_be_lost(found: DirectoryContent, chosen: Survivor) -> tuple[str, ...]:
    strings = [
        f"What was written after entry {chosen.index} of term {chosen.term} is lost: only the lost servers had it."
    ]
    if chosen.name == found.end.name:
        if found.written:
            strings.append(f"The last write that is left was made at {found.written}.")
        if found.committed < chosen.index:
            strings.append(
                f"What stands behind entry {found.committed} may never have been acknowledged, and counts from now on."
            )
    strings.append(
        "Fencing tokens that were given out after that may be given out again: reset what remembers the highest."
    )
    return tuple(strings)


# --- writing ----------------------------------------------------------------------------------------------------------


def found_anew(found: DirectoryContent) -> Path:
    """Make this server a cluster of one, with everything that it holds. Returns the folder with a
    copy of the old files. After a crash in between the server refuses to start until this is
    repeated. Raises: ConflictError, InUseError, StorageError."""
    if found.damage:
        raise ConflictError(
            f"{found.member.name} can't be the first server of a new cluster: {found.damage}; choose the next newest"
        )
    with as_owner(found.folder):
        return _found_anew(found)


def _found_anew(found: DirectoryContent) -> Path:
    directory, name = found.folder, found.member.name
    lock = DirectoryLock(directory)
    try:
        if _look(directory, name) != found:
            raise ConflictError(f"{directory} has changed since it was looked at: begin again")
        kept = _copy(directory)
        identity = msgspec.structs.replace(new_identity(name), boot=1, cluster_id=uuid.uuid4().hex)
        write_identity(directory, identity)
    finally:
        lock.release()
    me = msgspec.structs.replace(found.member, id=identity.server, voter=True, promote=False, replaces=None)
    me = msgspec.structs.replace(me, standby=msgspec.UNSET)
    _append(directory, name, Configuration(identity.cluster_id, found.configuration.cluster_name, (me,)))
    return kept


def _append(directory: Path, name: str, configuration: Configuration) -> None:
    """Append the new configuration, in a term in which nobody has ever led. With that the
    high-water mark no longer asks for missing entries. The feature level rises before the
    configuration changes, as it would soon anyway. So the state keeps the id with which passwords
    are salted."""
    store = LogStore.open(directory, name)
    try:
        recovered = store.recover()
        term = max(recovered.hard_state.term, recovered.last_term) + 1
        index = recovered.tail.last + 1
        rise = encode_command(CommandHeader(0, 0, 0, 0), encode(RaiseFeatureLevel(term, levels.SUPPORTED)))
        entries = LogSlice(index, [rise, encode_configuration(configuration)], ((index, term),))
        store.write([LogWrite(1, HardState(term, None, recovered.hard_state.commit), entries)])
    finally:
        store.close()


def _copy(directory: Path) -> Path:
    """Copy the files of the server into a new folder. Raises: StorageError, with nothing changed."""
    kept = next(path for number in range(1, 1000) if not exists(path := directory / _kept_name(number)))
    files = sorted({path for pattern in _COPIED for path in directory.glob(pattern) if is_file(path)})
    try:
        kept.mkdir(DIRECTORY_MODE)
        for path in files:
            shutil.copy2(path, kept / path.name)
            sync_path(kept / path.name)
        sync_directory(kept)
        sync_directory(directory)
    except OSError as error:
        shutil.rmtree(kept, ignore_errors=True)
        raise StorageError(f"no copy of {directory} can be made, so nothing was changed: {error}") from error
    return kept


def _kept_name(number: int) -> str:
    return KEPT if number == 1 else f"{KEPT}-{number}"
