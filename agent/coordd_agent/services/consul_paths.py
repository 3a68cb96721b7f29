"""Detects changes to Consul's files after a migration. The agent does not read these files, but
configuration management may still write them. `coordd.settings.consul_paths` describes their list."""

import math
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from coordd.errors import ConfigError
from coordd.processes.advice import shell_command
from coordd.processes.file_access import exists, is_file
from coordd.settings.config import read_text
from coordd.settings.consul_paths import CONSUL_PATHS_FILE, MAX_PATHS

_SUFFIXES = (".json", ".hcl")
_MAX_FILES = 5000
"""The event loop waits while the files are examined."""
_MAX_AGE_S = 10.0
"""How long `problem` reuses a result, since any client may request the agent's metrics."""
_SAME_CHANGE_NS = range(-15 * 10**6, 10**9)
"""How much later than its directory a file changes when it is created or renamed, and then written.
The kernel may give either of them the time of its last tick."""
_MAX_SHOWN = 300
"""Characters for a path or an error, so that a reply to a reload has room for the advice."""


class ConsulPaths:
    def __init__(self, config: Path | None, services_dir: Path | None) -> None:
        """`config` is the agent's configuration file."""
        self._list = config and config.absolute().parent / CONSUL_PATHS_FILE
        self._services_dir = services_dir
        self._errors: dict[str, str] = {}
        self._examined_at = -math.inf

    @property
    def problem(self) -> str:
        if time.monotonic() - self._examined_at > _MAX_AGE_S:
            self.errors()
        return "".join(f"{path}: {reason}" for path, reason in self._errors.items())

    def errors(self) -> dict[str, str]:
        """Examine the files, and return the first one that has changed with its error, or {}."""
        self._errors = self._examine(self._list) if self._list else {}
        self._examined_at = time.monotonic()
        return self._errors

    def _examine(self, list_file: Path) -> dict[str, str]:
        try:
            if not exists(list_file):
                return {}
            paths = [path for path in _read_paths(list_file) if not self._is_read(path)]
            migrated_at = list_file.stat().st_mtime_ns
            times = islice((item for path in paths for item in _change_times(path)), _MAX_FILES)
            changed = next((path for path, changed_at in times if changed_at > migrated_at), None)
        except (ConfigError, OSError) as error:
            reason = _shortened(str(error).removeprefix(f"{list_file}: "))
            return {str(list_file): f"{reason}; correct or delete this list of Consul's paths"}
        if changed is None:
            return {}
        reason = (
            "has changed since the migration, but the agent does not read Consul's files: move services and checks to"
            f" {self._services_dir or 'a directory that services_dir names'}, and then run"
            f" `{shell_command('touch {}', list_file)}`, or delete that list if Consul's files are no longer used"
        )
        return {_shortened(str(changed)): reason}

    def _is_read(self, path: Path) -> bool:
        """Return whether a path is the agent's `services_dir`, or a file in it."""
        directory = path.parent if path.suffix in _SUFFIXES else path
        with suppress(OSError):
            return self._services_dir is not None and os.path.samefile(self._services_dir, directory)
        return False


def _read_paths(file: Path) -> list[Path]:
    """Raises: ConfigError, OSError."""
    if not is_file(file):  # opening a pipe would block
        raise ConfigError("is not a regular file")
    stripped = map(str.strip, read_text(file, "text").split("\n"))
    lines = [line for line in dict.fromkeys(stripped) if line and not line.startswith("#")]
    if len(lines) > MAX_PATHS or not all(line.startswith("/") for line in lines):
        raise ConfigError(f"must have one absolute path on each line, and at most {MAX_PATHS}")
    return [Path(line) for line in lines]


def _change_times(path: Path) -> Iterator[tuple[Path, int]]:
    """Yield the files that Consul would read at a path, with their times. Raises: OSError.

    Only a directory's time shows a deletion. So the directory comes last, unless another kind of
    file explains its time, as a renewed certificate does. A renamed `web.json.off` does not."""
    directory = path.parent if path.suffix in _SUFFIXES and not any(_visible_time(path)) else path
    try:
        with os.scandir(directory) as entries:
            children = sorted(directory / entry.name for entry in islice(entries, _MAX_FILES))
    except FileNotFoundError:
        return
    except NotADirectoryError, PermissionError:
        children = []
    for child in children if directory == path else ():
        if child.name.endswith(_SUFFIXES):
            yield from _visible_time(child)
    others = (child for child in children if not any(suffix in child.name for suffix in _SUFFIXES))
    other_times = (changed_at for other in others for _, changed_at in _visible_time(other))
    for shown, changed_at in _visible_time(directory):
        if not any(other_at - changed_at in _SAME_CHANGE_NS for other_at in other_times):
            yield shown, changed_at


def _visible_time(path: Path) -> Iterator[tuple[Path, int]]:
    """Yield the time of a path that exists, or else of the directory that the agent's user may not enter."""
    try:
        yield path, path.stat().st_ctime_ns  # `cp -p` and package managers keep the modification time
    except FileNotFoundError, NotADirectoryError:
        return
    except PermissionError:
        yield from _visible_time(path.parent)


def _shortened(text: str) -> str:
    return text if len(text) <= _MAX_SHOWN else f"{text[:_MAX_SHOWN]}…"
