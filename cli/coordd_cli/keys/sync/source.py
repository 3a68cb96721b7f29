"""Read the desired values from a directory or a file."""

import os
import stat
from collections.abc import Iterator, Set
from pathlib import Path
from typing import NamedTuple

from coordd import limits
from coordd.client.recipes import runs
from coordd.errors import ConfigError
from coordd.limits.limit import Limit
from coordd.limits.nesting import check_depth
from coordd.messages.codec import MAX_VALUE_BYTES
from coordd.settings.config import read_bytes, read_nonempty_text
from coordd_cli.core.render import shortened
from coordd_cli.keys.sync.formats import FORMATS
from coordd_cli.keys.sync.tree import leaves


class SyncSource(NamedTuple):
    """The content of a directory or a file. All names are relative to the prefix."""

    values: dict[str, bytes]
    is_directory: bool
    empty_directories: Set[str]

    def skips(self, name: str) -> bool:
        """Return whether the key is neither synced nor pruned. A directory skips all hidden names. A
        file can define such keys, so it skips only the records of `lock --once`."""
        if self.is_directory:
            return "/." in f"/{name}"
        return name not in self.values and f"/{name}".endswith((runs.last_key(""), runs.turns_key("")))

    def empty_directory_above(self, name: str) -> str:
        """Return the empty directory in which this key's file would be, or ""."""
        while name := name.rpartition("/")[0]:
            if name in self.empty_directories:
                break
        return name


def read_source(path: Path) -> SyncSource:
    """Read and validate a directory or a file. Raises: ConfigError."""
    values: dict[str, bytes] = {}
    size = 0
    try:
        is_directory = stat.S_ISDIR(path.stat().st_mode)
        directory = _Directory(path)
        for key, value in directory.read() if is_directory else _document(path):
            size += len(key.encode()) + len(value)
            if key in values:
                raise ValueError(f"duplicate key {key!r}")
            if len(value) > MAX_VALUE_BYTES:
                raise ValueError(f"the value of {shortened(key)} exceeds {MAX_VALUE_BYTES >> 10} KiB")
            _require_within(size, limits.SYNC_BYTES)
            _require_within(len(values) + 1, limits.SYNC_ENTRIES)
            values[key] = value
    except OSError as error:
        raise ConfigError(
            f"{error.filename or path}: can't be read: {os.strerror(error.errno or 0).lower()}"
        ) from error
    except UnicodeEncodeError as error:
        # Without a cause, because `call.py` blames a UnicodeEncodeError on an argument.
        raise ConfigError(f"{path}: {shortened(error.object)} is not valid UTF-8") from None
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from error
    return SyncSource(values, is_directory, directory.empty)


def _require_within(amount: int, limit: Limit) -> None:
    if amount > limit.size:
        raise ValueError(f"{limit.too_large}; sync it in parts")


def _document(path: Path) -> Iterator[tuple[str, bytes]]:
    if path.suffix.lower() not in FORMATS:
        raise ValueError(f"expected a directory, or a file that ends in one of {', '.join(FORMATS)}")
    name, parse = FORMATS[path.suffix.lower()]
    tree = parse(read_nonempty_text(path, name, limits.SYNC_FILE))
    if isinstance(tree, list):
        raise ValueError("the top level is a list, not keys with values; `kv import` reads the output of `kv export`")
    if isinstance(tree, str):
        raise ValueError(f"the top level is the single value '{shortened(tree)}', not keys with values")
    for key, value in leaves(tree):
        yield key, value.encode()


class _Directory:
    """Walks a directory. Symbolic links are followed, but only to what the walk could reach itself."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._real_root = Path(os.path.realpath(root))
        self._entries = 0
        self.empty: set[str] = set()
        """The directories that hold nothing, or only `.git`, like a submodule that is not checked out."""
        self._targets = {root: self._real_root}
        """The real path of the root and of each link, when the walk reached it."""

    def read(self) -> Iterator[tuple[str, bytes]]:
        """Yield each file's relative path and content."""
        yield from self._files(self._root)
        # git-sync and Kubernetes publish a new version by switching a link, which would mix two versions.
        for link, target in self._targets.items():
            if Path(os.path.realpath(link)) != target:
                raise ConfigError(f"{link}: the symbolic link changed while it was read; run the command again")

    def _files(self, directory: Path, ancestors: tuple[str, ...] = ()) -> Iterator[tuple[str, bytes]]:
        """Yield the files under `directory`. `ancestors` are the real paths above it."""
        real = os.path.realpath(directory)
        if real in ancestors:
            raise ConfigError(f"{directory}: symbolic links form a loop")
        check_depth(len(ancestors) + 1, limits.SYNC_ENTRIES)
        paths = list(directory.iterdir())
        if all(path.name == ".git" for path in paths):
            self.empty.add(directory.relative_to(self._root).as_posix())
        for path in sorted(path for path in paths if not path.name.startswith(".")):
            self._entries += 1
            _require_within(self._entries, limits.SYNC_ENTRIES)
            if stat.S_ISLNK(path.lstat().st_mode):
                self._check_link(path)
            status = path.stat()
            if stat.S_ISDIR(status.st_mode):
                yield from self._files(path, (*ancestors, real))
            elif not stat.S_ISREG(status.st_mode):
                raise ConfigError(f"{path}: is not a regular file or a directory")
            elif status.st_size > MAX_VALUE_BYTES:
                raise ConfigError(f"{path}: has {status.st_size} bytes; a value has at most {MAX_VALUE_BYTES}")
            else:
                yield path.relative_to(self._root).as_posix(), read_bytes(path, limits.COMMAND_INPUT)

    def _check_link(self, link: Path) -> None:
        target = self._targets[link] = Path(os.path.realpath(link))
        if not target.is_relative_to(self._real_root):
            raise ConfigError(f"{link}: is a symbolic link to {target}, outside {self._root}")
        # .git/config may hold credentials. Kubernetes mounts a ConfigMap as links into ..data.
        if any(
            part.startswith(".") and not part.startswith("..") for part in target.relative_to(self._real_root).parts
        ):
            raise ConfigError(f"{link}: is a symbolic link to the hidden path {target}")
