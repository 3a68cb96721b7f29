"""Lists and uploads files with rclone 1.60 or later."""

import json
import re
import subprocess
from functools import cached_property
from pathlib import Path

from coordd.errors import ConfigError, CoorddError, TimedOutError

UPLOAD = ".upload"
"""The suffix of a remote file until its upload is complete."""
_REMOTE = re.compile(r"\w[\w.+@ -]*:[^'\x00-\x1f]*")
_OPTIONS = ("--ask-password=false", "--retries=1", "--low-level-retries=3", "--contimeout=20s", "--log-format=")
_QUERY_S, _UPLOAD_S = 120.0, 3600.0
_NO_DIRECTORY = 3
"""An exit code of rclone."""


class Remote:
    """A directory of a configured remote. Every method raises CoorddError if rclone fails."""

    def __init__(self, path: str, config: Path | None = None) -> None:
        if not _REMOTE.fullmatch(path):  # the value is not shown, since a connection string may have a password
            raise ConfigError("invalid remote: expected NAME:PATH, such as offsite:prod, without quotes or options")
        self.path, self._config = path, config

    def join(self, name: str) -> str:
        return self.path + name if self.path.endswith((":", "/")) else f"{self.path}/{name}"

    def require_configured(self) -> None:
        name = self.path.partition(":")[0]
        if f"{name}:" not in self._run("listremotes").splitlines():
            where = self._config or "the configuration of rclone"
            raise ConfigError(f"{where} has no remote {name!r}: see `Off-site copies` in backup.md")

    def is_crypt(self) -> bool:
        remotes = (line.partition(":") for line in self._run("listremotes", "--long").splitlines())
        return any(self.path.startswith(f"{name}:") and kind.split()[:1] == ["crypt"] for name, _, kind in remotes)

    def sizes(self) -> dict[str, int]:
        """Return the size of each file. A directory that does not exist is empty."""
        listed = self._run("lsjson", "--files-only", "--no-modtime", "--no-mimetype", self.path, if_missing="[]")
        return {file["Name"]: file["Size"] for file in json.loads(listed)}

    def upload(self, file: Path, name: str) -> None:
        """Create or replace a file. `file` must not change, or rclone deletes the upload as corrupt."""
        first = name + UPLOAD if self._can_rename else name
        self._run("copyto", "--ignore-times", "--copy-links", str(file.absolute()), self.join(first), timeout=_UPLOAD_S)
        if first != name:
            self.finish_upload(name)

    def finish_upload(self, name: str) -> None:
        """Give an upload its name. This is not atomic: rclone first deletes the previous version."""
        self._run("moveto", "--ignore-times", self.join(name + UPLOAD), self.join(name))

    @cached_property
    def _can_rename(self) -> bool:
        """An object store can't rename, but replaces atomically. On a file system, rclone 1.60 writes in
        place, so an interrupted upload would destroy the previous copy."""
        return bool(json.loads(self._run("backend", "features", self.path))["Features"]["Move"])

    def _run(self, *arguments: str, timeout: float = _QUERY_S, if_missing: str = "") -> str:
        command = ["rclone", *_OPTIONS, *([f"--config={self._config}"] if self._config else []), *arguments]
        try:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=timeout, check=False
            )
        except FileNotFoundError as error:
            raise ConfigError("copies need rclone: install it, for example with `apt install rclone`") from error
        except subprocess.TimeoutExpired as error:
            raise TimedOutError(f"rclone {arguments[0]} did not finish within {timeout:g} s for {self.path}") from error
        if done.returncode == _NO_DIRECTORY and if_missing:
            return if_missing
        if done.returncode:
            reason = " ".join(done.stderr[max(0, done.stderr.rfind("Failed to")) :].split())
            raise CoorddError(f"rclone {arguments[0]} failed for {self.path} (exit code {done.returncode}): {reason}")
        return done.stdout
