"""An export of a state that lives in memory, for tests in which somebody saves it."""

import tempfile
from pathlib import Path

from coordd.state.backups.export import Export
from coordd.state.machine import Machine

__all__ = ["export_of"]


def export_of(machine: Machine, *, whole: bool = False) -> Export:
    """Of a copy in a file, which has no name any more."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "state.db"
        machine._connection.execute("VACUUM INTO ?", (str(path),))
        return Export(path, whole=whole)
