"""Keeps the cluster's feature level from rising, so that an upgrade can be rolled back.

The level rises only if every member agrees, so a hold needs no consensus, and nothing that an older
version could not read. Each server stores its own hold in the file `upgrade_hold`, and advertises it
in its hellos. One holding member is enough.

A server holds after `coordctl operator upgrade hold`, or by the setting `upgrade_hold` (the default).
`finalize` ends both for the level that the server supports now, so the setting holds the next
upgrade again.

A server also adopts a hold that it sees in a hello, so that the hold outlives any one disk. An
adopted hold lasts until the cluster reaches the level that the server supported then. A server adopts
no hold after `finalize`.
"""

from pathlib import Path

from coordd.messages import levels
from coordd.storage.files import write_durably

FILE = "upgrade_hold"
_HELD, _ADOPTED = "held", "adopted"


class UpgradeHold:
    def __init__(self, data_dir: Path, *, by_default: bool, is_new: bool) -> None:
        """`by_default` is the setting. `is_new` says that this server belongs to no cluster yet."""
        self._path = data_dir / FILE
        self._by_default = by_default
        self._is_new = is_new
        self._content = _read(self._path)

    def applies(self, active_level: int) -> bool:
        """Return whether this server holds the cluster at this level. The setting holds nothing
        while a new server's state is still at the first level."""
        word, _, level = self._content.partition(" ")
        if word == _HELD or (word == _ADOPTED and active_level < int(level)):
            return True
        is_new_cluster = self._is_new and active_level == levels.FIRST
        # Once the level has risen, the setting holds the next upgrade, and `upgrade status` must say so.
        is_finalizing = self._content == _finalized() and active_level < levels.SUPPORTED
        return self._by_default and not is_finalizing and not is_new_cluster

    def set(self, *, held: bool) -> None:
        """Hold, or finalize. Raises: StorageError."""
        self._store(_HELD if held else _finalized())

    def adopt(self, active_level: int) -> None:
        """Hold because another server does. Raises: StorageError."""
        if active_level < levels.SUPPORTED and self._content not in (_HELD, _finalized()):
            self._store(f"{_ADOPTED} {levels.SUPPORTED}")

    def _store(self, content: str) -> None:
        if content != self._content:
            write_durably(self._path, f"{content}\n".encode())
            self._content = content


def _finalized() -> str:
    return f"finalized {levels.SUPPORTED}"


def _read(path: Path) -> str:
    """Return the file's content. A damaged file holds, because a raised level can't be undone."""
    try:
        content = path.read_bytes()[:100].decode("ascii", "replace").strip()
    except FileNotFoundError:
        return ""
    except OSError:
        return _HELD
    word, _, level = content.partition(" ")
    return content if word in (_ADOPTED, "finalized") and level.isdigit() else _HELD
