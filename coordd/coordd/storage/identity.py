"""The identity of the server that owns a data directory: `identity.json`, written at every boot.

A server is identified by its name and its incarnation, a random id generated when the directory is
first used (rule 75). A server that starts with a wiped directory is therefore a new server, even
under the old name.

The file is created last when a directory is initialized, so a directory that has it must also have
a log and a high-water mark.
"""

import time
import uuid
from pathlib import Path

import msgspec
from crc32c import crc32c

from coordd.errors import DamagedError, DiskFullError, StorageError
from coordd.processes.file_access import exists
from coordd.storage.failures import RESTORE, storing
from coordd.storage.files import write_durably
from coordd.types import ServerId, make_server_id

_FILE = "identity.json"


class Identity(msgspec.Struct, frozen=True):
    """The content of the file."""

    name: str
    incarnation: str
    """32 hex digits, generated when the directory was first used."""
    boot: int = 0
    """Id of the latest boot. It increases with every start."""
    cluster_id: str = ""
    """Empty until the server has become part of a cluster. Then it never changes."""

    @property
    def server(self) -> ServerId:
        return make_server_id(self.name, self.incarnation)

    def joined(self, cluster_id: str) -> Identity:
        """Return this identity with the cluster id set. Raises: StorageError if the directory
        belongs to another cluster."""
        if self.cluster_id and self.cluster_id != cluster_id:
            raise StorageError(
                f"the data directory of server {self.name} belongs to cluster {self.cluster_id}, not to {cluster_id}:"
                " use another data directory"
            )
        return msgspec.structs.replace(self, cluster_id=cluster_id)


class _Sealed(Identity, frozen=True, kw_only=True):
    """The identity with a checksum. One flipped digit would make this another server."""

    checksum: str


_LATEST = 4_102_444_800_000
"""The year 2100, in milliseconds. Without this cap a wrong clock could exhaust the boot ids."""


def next_boot(last: int) -> int:
    """Return the next boot id: 1 for the first boot, then the time in milliseconds.

    A plain counter would repeat after the directory is restored from a backup, and the leader would
    not notice the restart (rule 111).
    """
    return max(last + 1, min(int(time.time() * 1000), _LATEST)) if last else 1


def new_identity(name: str) -> Identity:
    return Identity(name=name, incarnation=uuid.uuid4().hex)


def read_identity(directory: Path, name: str) -> Identity | None:
    """Return the identity in `directory`, or None if it was never used. Raises: StorageError if it
    belongs to a server with another name, DamagedError if the file is corrupt."""
    path = directory / _FILE
    with storing(path):
        if not exists(path):
            return None
        content = path.read_bytes()
    try:
        sealed = msgspec.json.decode(content, type=_Sealed)
        identity = Identity(sealed.name, sealed.incarnation, sealed.boot, sealed.cluster_id)
        if sealed != _seal(identity):
            raise msgspec.ValidationError("checksum mismatch")
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise DamagedError(f"{path} is damaged ({error}): {RESTORE}") from error
    if identity.name != name:
        raise StorageError(f"{directory} belongs to server {identity.name}, not to {name}: use another data directory")
    return identity


def write_identity(directory: Path, identity: Identity) -> None:
    """Replace the file durably. Raises: DiskFullError, StorageError. The old file then stays."""
    write_durably(directory / _FILE, msgspec.json.format(msgspec.json.encode(_seal(identity))) + b"\n")


def store_start(directory: Path, identity: Identity) -> None:
    """Persist the boot id. On a full disk this is skipped, because the mark holds the id too. The
    first boot can't skip it: a used log without an identity would always be rejected. Raises:
    DiskFullError, StorageError."""
    try:
        write_identity(directory, identity)
    except DiskFullError:
        if not exists(directory / _FILE):
            raise


def _seal(identity: Identity) -> _Sealed:
    checksum = f"{crc32c(msgspec.json.encode(identity)):08x}"
    return _Sealed(**msgspec.structs.asdict(identity), checksum=checksum)
