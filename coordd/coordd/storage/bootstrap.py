"""Persists a server's promises in the bootstrap protocol, in `founding.json`.

The file is replaced before each response that depends on it. A record belongs to one incarnation
and is ignored under any other, for example after the cluster was bootstrapped again
(`backups/recovery.py`).
"""

from pathlib import Path

import msgspec
from crc32c import crc32c

from coordd.errors import DamagedError
from coordd.messages.bootstrap import NO_BALLOT, Ballot
from coordd.processes.file_access import exists
from coordd.storage.failures import storing
from coordd.storage.files import write_durably
from coordd.types import Configuration, ServerId

_FILE = "founding.json"


class BootstrapRecord(msgspec.Struct, frozen=True):
    """One server's persistent state in the bootstrap protocol."""

    promised: Ballot = NO_BALLOT
    """The highest ballot that this server has promised to follow."""
    configuration: Configuration | None = None
    """The initial configuration. Once it is set, the server acts on it and accepts no other."""
    told: Ballot = NO_BALLOT
    """The ballot under which that configuration may be sent to other servers."""
    entries: tuple[bytes, ...] = ()
    """The log entries that follow that configuration."""
    heard_of: str = ""
    """The id of a cluster with this server's cluster name, which does not include this server."""


class _Ballots(msgspec.Struct, frozen=True):
    """The part of a record that all versions know."""

    promised: Ballot = NO_BALLOT
    configuration: Configuration | None = None
    told: Ballot = NO_BALLOT


class _File(msgspec.Struct, frozen=True):
    server: ServerId
    record: _Ballots
    checksum: str
    entries: tuple[bytes, ...] = ()
    heard_of: str = ""


def read_bootstrap(directory: Path, server: ServerId) -> BootstrapRecord:
    """Return this server's record, or an empty one if the file is missing or belongs to another
    incarnation. Raises: DamagedError, StorageError."""
    path = directory / _FILE
    with storing(path):
        if not exists(path):
            return BootstrapRecord()
        content = path.read_bytes()
    try:
        file = msgspec.json.decode(content, type=_File)
        if file.checksum != _checksum(file.server, file.record, file.entries):
            raise msgspec.ValidationError("checksum mismatch")
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise DamagedError(f"{path} is damaged ({error}): let this server start with an empty directory") from error
    ballots = file.record
    record = BootstrapRecord(ballots.promised, ballots.configuration, ballots.told, file.entries, file.heard_of)
    return record if file.server == server else BootstrapRecord()


def write_bootstrap(directory: Path, server: ServerId, record: BootstrapRecord) -> None:
    """Replace the file durably. Raises: DiskFullError, StorageError. The old file then stays."""
    ballots = _Ballots(record.promised, record.configuration, record.told)
    file = _File(server, ballots, _checksum(server, ballots, record.entries), record.entries, record.heard_of)
    write_durably(directory / _FILE, msgspec.json.format(msgspec.json.encode(file)) + b"\n")


def _checksum(server: ServerId, ballots: _Ballots, entries: tuple[bytes, ...]) -> str:
    """Return the checksum. It leaves out `heard_of`, so that the files of earlier versions stay valid."""
    return f"{crc32c(msgspec.json.encode((server, ballots, *entries))):08x}"
