"""The files in which `coordctl login` saves tokens, and the rules for when a command uses one.

Each destination has its own file, which holds only the secret. A command uses that file only if
someone has configured the destination. Jobs on a host rely on its defaults, and must neither gain a person's
permissions nor fail when that login expires. These count as defaults:

- the default socket, even if a setting names it, and the HTTP address that replaces it
- a destination from a file that `coordctl setup` has written
"""

import hashlib
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from coordd.access.token_file import read_secret
from coordd.errors import ConfigError, CoorddError
from coordd.processes.files import write_atomically
from coordd_cli.core.settings import SYSTEM_SOCKET, Resolved, default_agent_socket, login_directory


def login_file(resolved: Resolved, environ: Mapping[str, str]) -> Path:
    """Return the file for the settings' destination. Raises: ConfigError without a home directory."""
    if (directory := login_directory(environ)) is None:
        raise ConfigError("there is no directory for a login: set HOME or XDG_STATE_HOME to an absolute path")
    return directory / hashlib.sha256(os.fsencode(_destination(resolved, environ))).hexdigest()[:32]


def applicable_login(resolved: Resolved, environ: Mapping[str, str]) -> Path | None:
    """Return the file that a command without a token uses, if there is one."""
    file = login_file(resolved, environ)
    try:
        is_own = file.lstat().st_uid == os.geteuid()  # `sudo -E` keeps another user's HOME
    except OSError:
        return None
    return file if is_own and is_named_by_user(resolved, environ) else None


def is_named_by_user(resolved: Resolved, environ: Mapping[str, str]) -> bool:
    """Return whether someone has configured the destination, so that it is not a default of this host."""
    key = "http" if resolved.over_http else "servers" if resolved.direct else "agent"
    defaults = map(os.path.realpath, (SYSTEM_SOCKET, default_agent_socket(environ)))
    if key == "agent" and _destination(resolved, environ) in defaults:
        return False
    return not (resolved.is_from_file(key) and is_written_by_setup(Path(resolved.source(key))))


def is_written_by_setup(file: Path) -> bool:
    from coordd_cli.core.layout import HEADER

    with suppress(FileNotFoundError, NotADirectoryError), file.open("rb") as settings:
        return settings.read(len(HEADER)) == HEADER.encode()
    return False


def _destination(resolved: Resolved, environ: Mapping[str, str]) -> str:
    if resolved.over_http:
        return canonical_url(resolved.settings.http)
    if resolved.direct:
        return " ".join(sorted({server.public_key for server in resolved.servers}))
    return os.path.realpath(resolved.settings.agent or default_agent_socket(environ))


def canonical_url(address: str) -> str:
    """Return one spelling of an agent's HTTP address, without credentials. An invalid one stays as it is."""
    with suppress(ValueError):
        url = urlsplit(address if "://" in address else f"http://{address}")
        host = url.netloc.rpartition("@")[2].lower().removesuffix(":443" if url.scheme == "https" else ":80")
        return f"{url.scheme}://{host}{url.path.rstrip('/')}"
    return address


def prepare_directory(file: Path) -> None:
    """Create the directory of a login's file. Raises: CoorddError or OSError if it can't be written."""
    file.parent.mkdir(0o700, parents=True, exist_ok=True)
    if not os.access(file.parent, os.W_OK | os.X_OK):
        raise CoorddError(f"the login can't be saved: {file.parent} is not writable")


def read(file: Path) -> str:
    """Return the saved secret, or "" if the file is missing or damaged."""
    try:
        return read_secret(file, str(file))
    except ConfigError:
        return ""


def write(file: Path, secret: str) -> None:
    """Replace the file atomically, with mode 600. Raises: CoorddError."""
    temporary = file.with_name(f".{file.name}.{os.getpid()}")
    try:
        write_atomically(file, f"{secret}\n".encode(), temporary=temporary, sync=os.fsync)
    except OSError as error:
        raise CoorddError(f"the login can't be saved in {file}: {error.strerror}") from error
