"""The directory of `--secrets`, which gets one file for each new token.

A secret is durable in NAME.token.new before its token is created, and is renamed to NAME.token afterwards.
So no token exists without its secret, and NAME.token proves that its token has existed. That file is
never replaced. It is reused only for a pruned token whose remnant still exists, because a revoked secret must
stay revoked.
"""

import fcntl
import os
import re
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from coordd.errors import ConfigError, ConflictError
from coordd.processes.files import sync_directory, write_atomically
from coordd_cli.access.sync.snapshot import Snapshot
from coordd_cli.access.token_names import accessor_of, name_of, remnant_of
from coordd_cli.core.render import listed

_PENDING = ".token.new"
_THREADS = 32
_SECRET = re.compile(r"[\w-]{32}", re.ASCII)
_MAX_SECRET_BYTES = 4096
_LOCK_TIMEOUT_S = 60


class SecretFiles:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._held, self._is_locked = ExitStack(), False
        self.restored: dict[str, str] = {}
        """The secrets of the pruned tokens that `check` has recognized, by name."""

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Exclude other syncs, which could overwrite a pending secret. Raises: ConflictError after a minute."""
        with self._held:
            with suppress(OSError):  # `prepare` creates the directory if it needs one, and reports errors
                self._lock()
            yield

    def _lock(self) -> None:
        self._held.callback(os.close, descriptor := os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY))
        deadline = time.monotonic() + _LOCK_TIMEOUT_S
        while not _try_lock(descriptor):
            if time.monotonic() > deadline:
                raise self._in_use()
            time.sleep(0.1)
        self._is_locked = True

    def _in_use(self) -> ConflictError:
        return ConflictError(f"another sync is using --secrets {self._directory}; run the command again")

    def check(self, snapshot: Snapshot, new: Sequence[str]) -> dict[str, str]:
        """Return the new tokens that a file prevents, each with the reason. The other changes may still be applied.

        Raises: ConfigError if they may not: the directory may be another cluster's, or a rotation would prune the
        old token without creating the new one."""
        obstacles, is_in_use = {}, False
        for name in new:
            is_final = os.path.lexists(self._final(name))
            if not is_final and not os.path.lexists(self._pending(name)):
                continue
            secret = _read(self._final(name)) if is_final else self._pending_secret(name)
            holder = snapshot.holder_of(secret)
            if not is_final:
                if not secret or holder:
                    obstacles[name] = f"{self._pending(name)} has no unused secret of an interrupted sync"
            elif not secret:
                obstacles[name] = f"{self._final(name)} is empty or can't be read"
            elif snapshot.remnant(name, secret):
                self.restored[name] = secret
            elif holder and not remnant_of(holder).name:
                obstacles[name] = f"{self._final(name)} has the secret of token {name_of(holder) or holder.accessor}"
                is_in_use = True
            else:
                obstacles[name] = (
                    f"{self._final(name)} has a secret that was revoked, has expired or is another cluster's"
                )
        if obstacles and (is_in_use or not self._belongs_to(snapshot)):
            raise ConfigError(refusal(obstacles))
        return obstacles

    def _belongs_to(self, snapshot: Snapshot) -> bool:
        return any(snapshot.holder_of(_read(path)) for path in self._directory.glob("*.token"))

    def prepare(self, names: Sequence[str]) -> dict[str, str]:
        """Return a durable secret for each new token. Raises: ConfigError, ConflictError."""
        try:
            self._directory.mkdir(0o700, parents=True, exist_ok=True)
            if not self._is_locked:
                self._lock()
                if any(self._directory.iterdir()):  # it was missing when the plan was made
                    raise self._in_use()
            with ThreadPoolExecutor(_THREADS) as pool:  # a file system commits concurrent syncs together
                prepared = dict(zip(names, pool.map(self._durable_secret, names, buffersize=_THREADS), strict=True))
            sync_directory(self._directory)
            sync_directory(self._directory.resolve().parent)
        except OSError as error:
            raise ConfigError(f"--secrets {self._directory} can't be written: {error.strerror}") from error
        return prepared

    def _durable_secret(self, name: str) -> str:
        if not (secret := self.restored.get(name) or self._pending_secret(name)):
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
        secret = _read(self._pending(name))
        return secret if _SECRET.fullmatch(secret) else ""

    def _pending(self, name: str) -> Path:
        return self._directory / f"{name}{_PENDING}"

    def _final(self, name: str) -> Path:
        return self._directory / f"{name}.token"


def refusal(obstacles: Mapping[str, str]) -> str:
    heading = "these files prevent the creation of their tokens; move them away to get new secrets:"
    return listed(heading, list(obstacles.values()))


def _read(path: Path) -> str:
    """Return the secret in a file, or "" if the file is missing or can't be read."""
    try:
        with path.open("rb") as file:
            return file.read(_MAX_SECRET_BYTES).decode(errors="replace").strip()
    except OSError:
        return ""


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
