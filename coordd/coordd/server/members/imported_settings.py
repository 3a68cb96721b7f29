"""Recognizes the line `bootstrap = true` that `coordctl import consul` of 0.9 and earlier wrote.

No operator chose that line, and it makes the first server create an empty cluster after the loss of
its disk. Nothing on that server's disk could show the loss, so the server ignores the line, and waits
for `coordctl operator raft bootstrap`. A server with data never needs the line.
"""

from pathlib import Path

from coordd.processes.file_access import is_file
from coordd.server.settings import ServerSettings
from coordd.settings.config import read_text

_IMPORTED_LINES = {
    "# Made by `coordctl import consul`. The examples in configs/ have all settings.",
    "bootstrap = true",
}


def has_imported_bootstrap(settings: ServerSettings, config: Path | None) -> bool:
    """Return whether `bootstrap` comes from an import, and no `auto_bootstrap = true` confirms it.
    Raises: ConfigError."""
    if not settings.bootstrap or settings.auto_bootstrap or config is None or not is_file(config):
        return False
    return _IMPORTED_LINES.issubset(read_text(config, "TOML").splitlines())
