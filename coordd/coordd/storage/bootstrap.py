"""Persists a server's promises in the bootstrap protocol, in `founding.json`.

The file is replaced before each response that depends on it. It is separate from `identity.json` so
that older versions can still read that file. A record belongs to one incarnation and is ignored
under any other, for example after the cluster was bootstrapped again (`backups/recovery.py`).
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


class _File(msgspec.Struct, frozen=True):
    server: ServerId
    record: BootstrapRecord
    checksum: str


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
        if file.checksum != _checksum(file.server, file.record):
            raise msgspec.ValidationError("checksum mismatch")
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise DamagedError(f"{path} is damaged ({error}): let this server start with an empty directory") from error
    return file.record if file.server == server else BootstrapRecord()


def write_bootstrap(directory: Path, server: ServerId, record: BootstrapRecord) -> None:
    """Replace the file durably. Raises: DiskFullError, StorageError. The old file then stays."""
    file = _File(server, record, _checksum(server, record))
    write_durably(directory / _FILE, msgspec.json.format(msgspec.json.encode(file)) + b"\n")


def _checksum(server: ServerId, record: BootstrapRecord) -> str:
    return f"{crc32c(msgspec.json.encode((server, record))):08x}"
