"""Injects disk faults into one process through the LD_PRELOAD library `shim.c`, which describes the rules.

shim = Shim(library, directory / "rule")
server.environment = shim.environment
server.start()
shim.rule("sync", "raft.db-wal", "EIO")
"""

import mmap
import subprocess
import sys
from pathlib import Path

_SOURCE = Path(__file__).with_name("shim.c")
_BYTES = 4096
_COUNT_AT = 4088


def build(directory: Path) -> Path:
    """Compile the library, and return its path."""
    library = directory / "shim.so"
    warnings = ["-Wall", "-Wextra", "-Werror"]
    subprocess.run(["gcc", "-shared", "-fPIC", "-O1", *warnings, "-o", str(library), str(_SOURCE), "-ldl"], check=True)
    return library


class Shim:
    """The fault rule of one process. It can change while the process runs."""

    def __init__(self, library: Path, path: Path) -> None:
        path.write_bytes(bytes(_BYTES))
        self.environment = {"LD_PRELOAD": str(library), "COORDD_SHIM": str(path)}
        with path.open("r+b") as file:
            self._shared = mmap.mmap(file.fileno(), _BYTES)

    def rule(self, operation: str, pattern: str, action: str, skip: int = 0) -> None:
        self.clear()
        text = f"{operation} {pattern} {action} {skip}\0".encode()
        self._shared[_COUNT_AT:_BYTES] = bytes(_BYTES - _COUNT_AT)
        self._shared[1 : len(text)] = text[1:]
        self._shared[0] = text[0]

    def clear(self) -> None:
        self._shared[0] = 0

    @property
    def hits(self) -> int:
        """The number of calls that matched the rule, including skipped ones."""
        return int.from_bytes(self._shared[_COUNT_AT:_BYTES], sys.byteorder)
