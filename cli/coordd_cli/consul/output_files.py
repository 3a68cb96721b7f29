"""Write the files of an import, without overwriting files that a user may have edited, and list the
next commands to run."""

import os
import pwd
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from coordd.errors import ConfigError
from coordd.limits.reader import has_content
from coordd.processes.advice import shell_command
from coordd.processes.children import toml_lines
from coordd.processes.file_access import exists, is_file
from coordd_cli.consul.config_files import Definitions
from coordd_cli.consul.conversion import Converted
from coordd_cli.files import write_new

SERVICE_USER = "coordd"
"""The user of the packaged systemd units."""
_FOR_ALL, _SECRET = 0o644, 0o600


class NewFile(NamedTuple):
    path: Path
    content: str
    mode: int


def new_files(directory: Path, converted: Converted, definitions: Iterable[Definitions]) -> list[NewFile]:
    files = [NewFile(directory / "agent.toml", _toml(converted.agent), _FOR_ALL)]
    if converted.server is not None:
        files.append(NewFile(directory / "server.toml", _toml(converted.server), _FOR_ALL))
    files += [
        NewFile(directory / name, f"{text}\n" if text else "", _SECRET) for name, text in converted.secrets.items()
    ]
    names: set[str] = set()
    for definition in definitions:
        text = definition.written(converted.service_token)
        name = definition.file.name if text == definition.text else definition.file.with_suffix(".json").name
        while name in names:
            name = f"{definition.file.parent.name}-{name}"
        names.add(name)
        # A definition may have a token in it.
        files.append(NewFile(directory / "services.d" / name, text, _SECRET))
    return files


def _toml(values: Mapping[str, object]) -> str:
    return "\n".join(
        ("# Made by `coordctl import consul`. The examples in configs/ have all settings.", *toml_lines(values), "")
    )


def make_directory(path: Path) -> None:
    """Create a directory unless it exists. Raises: ConfigError."""
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"{path} can't be made: {(error.strerror or str(error)).lower()}") from error


def write_file(file: NewFile, *, dry_run: bool = False) -> str:
    """Write a file unless it exists, and return a description of the outcome. Raises:
    ConfigError."""
    try:
        if exists(file.path):
            same = is_file(file.path) and has_content(file.path, file.content.encode())
            return "unchanged" if same else "left alone: it is there already, and differs"
        if dry_run:
            return "would be written"
        write_new(file.path, file.content.encode(), file.mode)
        give_to_service(file.path)
    except OSError as error:
        raise ConfigError(f"{file.path} can't be written: {(error.strerror or str(error)).lower()}") from error
    return "written"


def give_to_service(path: Path) -> None:
    """Make the user of server and agent the owner of a file, if root has written it."""
    if os.geteuid() == 0:
        with suppress(KeyError):  # without that user, the server and the agent run as another user
            user = pwd.getpwnam(SERVICE_USER)
            os.chown(path, user.pw_uid, user.pw_gid)


class Step(NamedTuple):
    where: str
    command: str


def next_steps(
    agent: dict[str, Any], server: dict[str, Any] | None, public_key: str, paths: Iterable[Path]
) -> Iterator[Step]:
    """Yield the commands, in order. `public_key` is that of this host's server, if it has one."""
    change = "systemctl disable --now consul && systemctl enable --now coordd-agent"
    import_with = partial(shell_command, "coordctl import consul {} --server {}", list(paths))
    if server is None:
        # Without servers, only a dry run gets here.
        yield Step("here", change if agent.get("servers") else import_with("ADDRESS@PUBLIC KEY"))
        return
    yield Step("here", "systemctl enable --now coordd")
    if "join" in server:
        own = server["name"], server["raft_address"], server["client_address"], public_key
        add = shell_command("coordctl operator raft add-peer {} --raft {} --client {} --public-key {}", *own)
        yield Step("on a server of the cluster", add)
    else:
        source = f"http://{agent['http']['address'] or '127.0.0.1:8500'}"
        yield Step("here", shell_command("coordctl import consul --from {}", source))
    yield Step("here", change)
    if "join" not in server:
        reached = f"{server['client_address']}@{public_key}"
        yield Step("on the other hosts", import_with(reached))
