"""The directory of `--secrets`, which gets one file for each new token.

A secret is durable in NAME.token.new before its token is created, and is renamed to NAME.token afterwards.
So no token exists without its secret, and NAME.token proves that its token has existed. That file is
never reused or replaced, because a revoked secret must stay revoked.
"""

import os
import re
import secrets
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from coordd.errors import ConfigError
from coordd.processes.files import sync_directory, write_atomically
from coordd_cli.access.sync.snapshot import Snapshot
from coordd_cli.access.token_names import accessor_of

_PENDING = ".token.new"
_THREADS = 32
_SECRET = re.compile(rb"[\w-]{32}\n")


class SecretFiles:
    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def check(self, snapshot: Snapshot, new: Sequence[str]) -> None:
        """Raise ConfigError if a file is in the way of one of these new tokens."""
        accessors = {token.accessor for token in snapshot.tokens}
        for name in new:
            if os.path.lexists(final := self._final(name)):
                raise ConfigError(
                    f"{final} exists, but the token {name} does not, so its secret was revoked or is another "
                    "cluster's; remove the file to get a new secret"
                )
            secret = self._pending_secret(name)
            if os.path.lexists(self._pending(name)) and (not secret or accessor_of(secret) in accessors):
                raise ConfigError(f"{self._pending(name)} has no unused secret of an interrupted sync; move it away")

    def prepare(self, names: Sequence[str]) -> dict[str, str]:
        """Return a durable secret for each new token. Raises: ConfigError."""
        try:
            self._directory.mkdir(0o700, parents=True, exist_ok=True)
            with ThreadPoolExecutor(_THREADS) as pool:  # a file system commits concurrent syncs together
                prepared = dict(zip(names, pool.map(self._durable_secret, names, buffersize=_THREADS), strict=True))
            sync_directory(self._directory)
            sync_directory(self._directory.resolve().parent)
        except OSError as error:
            raise ConfigError(f"--secrets {self._directory} can't be written: {error.strerror}") from error
        return prepared

    def _durable_secret(self, name: str) -> str:
        if not (secret := self._pending_secret(name)):
            secret = secrets.token_urlsafe(24)
            temporary = self._directory / f".{name}.{secrets.token_hex(8)}"
            write_atomically(self._pending(name), f"{secret}\n".encode(), temporary=temporary, sync=os.fsync)
        return secret

    def publish(self, name: str) -> None:
        """Rename the file of a token that exists. The next sync repeats a rename that a crash has undone."""
        if not os.path.lexists(self._final(name)):
            self._pending(name).rename(self._final(name))

    def recover(self, snapshot: Snapshot) -> None:
        """Publish the secrets of the tokens that an interrupted sync has created."""
        for path in self._directory.glob(f"*{_PENDING}"):
            name = path.name.removesuffix(_PENDING)
            if (token := snapshot.named.get(name)) and token.accessor == accessor_of(self._pending_secret(name)):
                self.publish(name)

    def _pending_secret(self, name: str) -> str:
        try:
            with self._pending(name).open("rb") as file:
                content = file.read(64)
        except FileNotFoundError:
            return ""
        except OSError as error:
            raise ConfigError(f"{self._pending(name)} can't be read: {error.strerror}") from error
        return content.decode().strip() if _SECRET.fullmatch(content) else ""

    def _pending(self, name: str) -> Path:
        return self._directory / f"{name}{_PENDING}"

    def _final(self, name: str) -> Path:
        return self._directory / f"{name}.token"
