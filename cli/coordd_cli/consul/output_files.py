"""Write the files of an import, without overwriting files that a user may have edited, and list the
next commands to run."""

import os
import pwd
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from coordd.errors import ConfigError
from coordd.limits.reader import has_content
from coordd.processes.advice import shell_command
from coordd.processes.children import toml_lines
from coordd.processes.file_access import exists, is_file
from coordd.settings.consul_paths import CONSUL_PATHS_FILE, consul_paths_text
from coordd_cli.consul.config_files import Definitions
from coordd_cli.consul.conversion import Converted
from coordd_cli.core.files import write_new

SERVICE_USER = "coordd"
"""The user of the packaged systemd units."""
_FOR_ALL, _SECRET = 0o644, 0o600
_UNCHANGED, _LEFT_ALONE = "unchanged", "left alone: it is there already, and differs"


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


def paths_file(directory: Path, paths: Iterable[Path]) -> NewFile:
    return NewFile(directory / CONSUL_PATHS_FILE, consul_paths_text(paths), _FOR_ALL)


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
            return _UNCHANGED if same else _LEFT_ALONE
        if dry_run:
            return "would be written"
        write_new(file.path, file.content.encode(), file.mode)
        give_to_service(file.path)
    except OSError as error:
        raise _write_error(file, error) from error
    return "written"


def write_files(files: Sequence[NewFile], listed_paths: NewFile, *, dry_run: bool) -> dict[Path, str]:
    """Write the files and the list of Consul's paths, and return their outcomes. Raises: ConfigError."""
    outcomes = {file.path: write_file(file, dry_run=dry_run) for file in (*files, listed_paths)}
    has_old_services = any(path.parent.name == "services.d" and outcomes[path] == _LEFT_ALONE for path in outcomes)
    if not dry_run and outcomes[listed_paths.path] == _UNCHANGED and not has_old_services:
        try:
            os.utime(listed_paths.path)  # the agent reports Consul's files that are newer
        except OSError as error:
            raise _write_error(listed_paths, error) from error
    return outcomes


def _write_error(file: NewFile, error: OSError) -> ConfigError:
    return ConfigError(f"{file.path} can't be written: {(error.strerror or str(error)).lower()}")


def give_to_service(path: Path) -> None:
    """Make the user of server and agent the owner of a file, if root has written it."""
    if os.geteuid() == 0:
        with suppress(KeyError):  # without that user, the server and the agent run as another user
            user = pwd.getpwnam(SERVICE_USER)
            os.chown(path, user.pw_uid, user.pw_gid)


class Step(NamedTuple):
    where: str
    command: str
    step: int = 0
    """The number of the step in docs/reference/consul-migration.md that has this command."""
    when: str = ""
    """What must have happened on the other hosts first."""


def drop_in_path(unit: str) -> Path:
    """Return the drop-in's path. It sorts last, so that its `Restart=` overrides that of other drop-ins."""
    return Path("/etc/systemd/system", f"{unit}.d", "zz-coordd.conf")


def drop_in_lines(unit: str) -> list[str]:
    """Return the drop-in that keeps Consul's unit off, and gives its dependent units coordd's agent.

    A disabled unit still starts for a unit that wants it, and a masked one fails the units that require it. The
    condition names the drop-in itself, so that it outlives /etc/coordd.
    """
    condition = f"ConditionPathExists=!{drop_in_path(unit)}"
    return ["[Unit]", condition, "Wants=coordd-agent.service", "After=coordd-agent.service", "[Service]", "Restart=no"]


CONSUL_UNIT = "consul.service"
_SWITCH = " && ".join(
    (
        "systemctl disable --now consul",
        shell_command("mkdir -p {}", drop_in_path(CONSUL_UNIT).parent),
        shell_command(r"printf '%s\n' {} > {}", drop_in_lines(CONSUL_UNIT), drop_in_path(CONSUL_UNIT)),
        "systemctl daemon-reload",
        "systemctl enable --now coordd-agent",
    )
)
_ENABLE_ACL = (
    "(umask 077; set -o noclobber; cat /proc/sys/kernel/random/uuid > ~/root.token)",
    "install -m 600 -o coordd ~/root.token /etc/coordd/management.token",
    """sed -i '1i initial_acl.management_token_file = "management.token"' /etc/coordd/server.toml""",
)


def next_steps(
    agent: dict[str, Any], server: dict[str, Any] | None, public_key: str, paths: Iterable[Path], has_acl: bool = False
) -> Iterator[Step]:
    """Yield this host's commands, and then the command for the other hosts. A stable sort by `step`
    gives the order to run them in. `public_key` is that of this host's server, if it has one."""
    import_with = partial(shell_command, "coordctl import consul {} --server {}", list(paths))
    token = " --token-file ~/root.token" if has_acl else ""
    if server is None:
        if agent.get("servers"):
            yield Step("here", _SWITCH, 5, "after the state is imported")
        else:  # only a dry run gets here
            yield Step("here", import_with("ADDRESS@PUBLIC KEY"), 2)
        return
    join = server.get("join")
    raft, client = (server.get(f"{name}_advertise") or server[f"{name}_address"] for name in ("raft", "client"))
    if has_acl and not join:
        yield from (Step("here", command, 2) for command in _ENABLE_ACL)
    yield Step("here", "systemctl enable --now coordd", 2)
    if join:
        own = server["name"], raft, client, public_key
        add = "coordctl operator raft add-peer {} --raft {} --client {} --public-key {} --server {}"
        first = f"{join['address']}@{join['public_key']}"
        yield Step("on a server of the cluster", shell_command(add, *own, first) + token, 2)
    else:
        bootstrap = shell_command("coordctl operator raft bootstrap --server {}", f"{client}@{public_key}")
        yield Step("here", bootstrap + token, 2)
        source = f"http://{agent['http']['address'] or '127.0.0.1:8500'}"
        when = "once all servers have joined, and all writers and lock holders have stopped"
        yield Step("here", shell_command("coordctl import consul --from {}", source) + token, 4, when)
    yield Step("here", _SWITCH, 6, "after the state is imported and all Consul clients are switched")
    if not join:
        yield Step("on the other hosts", import_with(f"{client}@{public_key}"), 2)


def enables_acl(settings: Mapping[str, Any]) -> bool:
    """Return whether Consul's settings enable ACLs, as `acl_datacenter` does in old versions."""
    acl = settings.get("acl")
    enabled = acl.get("enabled") if isinstance(acl, Mapping) else None
    return bool(settings.get("acl_datacenter")) if enabled is None else str(enabled).lower() in ("true", "t", "1")
