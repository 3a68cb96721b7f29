"""Warns after a migration that Consul's files have no effect, since a configuration manager may
still write them. `coordd.settings.consul_paths` describes the file that lists them."""

import os
from pathlib import Path

from coordd.errors import ConfigError
from coordd.processes.file_access import exists, is_file
from coordd.settings.config import read_text
from coordd.settings.consul_paths import CONSUL_PATHS_FILE

_MAX_PATHS = 100
"""The event loop waits while the paths are examined."""
_MAX_SHOWN = 300
"""Characters for the paths or an error, so that a reply to a reload has room for the advice."""


def consul_paths_warning(config: Path, services_dir: Path | None) -> str:
    """Return a warning if Consul's configuration may still exist, or "". `config` is the agent's file."""
    file = config.absolute().parent / CONSUL_PATHS_FILE
    try:
        if not (paths := [str(path) for path in _read_paths(file) if _may_be_ignored(path, services_dir)]):
            return ""
        where = f"in {_shortened(', '.join(paths))}"
    except (ConfigError, OSError) as error:
        where = f"({_shortened(str(error))})"
    return (
        f"Consul's configuration {where} is no longer read: services and checks belong in"
        f" {services_dir or 'a directory that services_dir names'}; to end this warning, delete {file}"
    )


def _read_paths(file: Path) -> list[Path]:
    """Return the listed paths, or none if the file does not exist. Raises: ConfigError, OSError."""
    if not exists(file):
        return []
    if not is_file(file):  # opening a pipe would block
        raise ConfigError(f"{file}: is not a regular file")
    stripped = map(str.strip, read_text(file, "text").split("\n"))
    lines = [line for line in dict.fromkeys(stripped) if line and not line.startswith("#")]
    if len(lines) > _MAX_PATHS or not all(line.startswith("/") for line in lines):
        raise ConfigError(f"{file}: must have one absolute path on each line, and at most {_MAX_PATHS}")
    return [Path(line) for line in lines]


def _may_be_ignored(path: Path, services_dir: Path | None) -> bool:
    """Return False if the path is known to be absent, or if the agent reads it."""
    try:
        if not exists(path):
            return False
        return services_dir is None or not any(os.path.samefile(services_dir, each) for each in (path, path.parent))
    except OSError:  # the agent's user may have no access to Consul's directory
        return True


def _shortened(text: str) -> str:
    return text if len(text) <= _MAX_SHOWN else f"{text[:_MAX_SHOWN]}…"
