"""`coordctl validate`: check files before a program is started or reloaded with them."""

import os
import pwd
import shlex
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from coordd.errors import ConfigError
from coordd.processes.children import program, unset_environment
from coordd.processes.file_access import exists, is_directory
from coordd.settings.config import read_text, read_toml
from coordd.settings.formats import without_quotes
from coordd_cli.core.call import Call, command
from coordd_cli.core.layout import BACKUP_ENV, ETC, USER
from coordd_cli.core.render import MAX_LISTED, listed
from coordd_cli.core.settings import resolve

_PROGRAMS = {"server.toml": "coordd", "agent.toml": "coordd-agent", "coordctl.toml": "coordctl"}
"""Files in /etc/coordd, and the program that reads each of them."""
_OF_SERVERS = frozenset(
    ("raft_address", "client_address", "cluster_name", "key_file", "bootstrap", "expect", "raft", "storage")
)
_OF_AGENTS = frozenset(
    ("servers", "join", "node", "services_dir", "local_socket", "data_dir", "dns", "http", "etcd", "containers")
)
"""Settings that identify a file as an agent's. All other files are service definitions: a user may
have written `[[service]]`, as for Consul."""
_AGENT_VARIABLES = ("COORDD_AGENT_SERVICES_DIR", "COORDD_AGENT_CHECKS_SCRIPTS")
"""Without these variables, an agent's definitions could wrongly be reported as having no effect."""


class Report(NamedTuple):
    errors: list[str]
    warnings: list[str]


@command
def validate(
    call: Call,
    paths: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[PATH]...",
            help="Configuration files, service definitions, or directories of them; /etc/coordd by default.",
        ),
    ] = None,
    no_files: Annotated[
        bool,
        typer.Option(
            "--no-files",
            help="Skip keys, tokens and other files that the settings refer to, as when checking for another host.",
        ),
    ] = False,
) -> None:
    """Warnings name what the program would ignore, such as a setting of Consul. They do not change the exit code.

    If root validates files in /etc/coordd, warnings also name the files that the user coordd can't read.
    """
    paths = paths or [ETC]
    user = None if no_files else _daemon_user()
    files = [file for path in paths for file in _files(path)]
    by_file = {
        file: _validate_for_user(file, user, agent_variables(file))
        if user and _is_installed(file)
        else validate_file(file, not no_files, variables={} if no_files else agent_variables(file))
        for file in files
    }
    errors = [fault for report in by_file.values() for fault in report.errors]
    if call.render.json:
        rows = [
            {"file": file, "faults": report.errors, "warnings": report.warnings} for file, report in by_file.items()
        ]
        call.render.rows(rows, ["file"])
    else:
        for file, report in by_file.items():
            print(f"{file}: {'wrong' if report.errors else 'valid'}", flush=True)
            for warning in report.warnings:
                call.render.note(f"warning: {warning}")
        for fault in errors:
            call.render.note(fault)
    if user and ETC.resolve() in map(Path.resolve, paths) and (warning := _backup_token_warning(user)):
        call.render.note(f"warning: {warning}")
    if errors:
        raise ConfigError(f"errors found: {len(errors)}")


def _files(path: Path) -> list[Path]:
    """Return the program configuration files in a directory. If it has none, the directory itself
    is validated as a directory of service definitions. Raises: ConfigError."""
    if not exists(path):
        raise ConfigError(f"{path} does not exist")
    return [path / name for name in _PROGRAMS if exists(path / name)] or [path]


def _daemon_user() -> pwd.struct_passwd | None:
    """Return the user of the units, if it exists and this process is root's."""
    with suppress(KeyError):
        return pwd.getpwnam(USER) if os.geteuid() == 0 else None
    return None


def _is_installed(file: Path) -> bool:
    return (file.parent.resolve() / file.name).is_relative_to(ETC.resolve())


def agent_variables(file: Path) -> dict[str, str]:
    """Return the `_AGENT_VARIABLES` of this process, and for the installed agent.toml those of its unit."""
    variables = dict(os.environ)
    if file.name == "agent.toml" and _is_installed(file):
        with suppress(OSError, ValueError):  # the host may lack systemd
            variables |= _unit_variables()
    return {name: variables[name] for name in _AGENT_VARIABLES if name in variables}


def _unit_variables() -> dict[str, str]:
    shown = run_as(["systemctl", "show", "coordd-agent.service", "-p", "Environment,EnvironmentFiles"], None).stdout
    direct: list[str] = []
    from_files: list[str] = []
    for key, _, value in (line.partition("=") for line in shown.splitlines()):
        if key == "Environment":
            direct += shlex.split(value)
        else:
            with suppress(ConfigError):  # the file may be optional, or private to root
                from_files += read_text(Path(value.rpartition(" (")[0]), "text").splitlines()
    pairs = (line.partition("=") for line in direct + from_files)
    return {name.strip(): without_quotes(value.strip()) for name, _, value in pairs}


def _validate_for_user(file: Path, user: pwd.struct_passwd, variables: Mapping[str, str] = {}) -> Report:
    """Validate a file as root, then as the user. The user's errors are warnings, since a unit may name another user."""
    report = validate_file(file, variables=variables)
    if report.errors:
        return report
    absolute = Path(os.path.abspath(file))  # the user may have no access to the working directory
    known = (report if absolute == file else validate_file(absolute, variables=variables)).warnings
    try:
        errors, warnings = validate_file(absolute, user=user, variables=variables)
    except OSError as error:
        errors, warnings = [f"{file} can't be checked: {error}"], []
    added = [f"as the user {USER}: {text}" for text in (*errors, *warnings) if text not in known]
    return Report([], [*report.warnings, *added])


def _backup_token_warning(user: pwd.struct_passwd) -> str:
    """Return a warning if the user can't read the token of the backup units, otherwise ""."""
    try:
        lines = read_text(BACKUP_ENV, "text").splitlines() if exists(BACKUP_ENV) else []
        variables = dict(line.strip().split("=", 1) for line in lines if "=" in line)
        token_file = variables.get("COORD_TOKEN_FILE", "").strip("'\"")
        if token_file and run_as(["test", "-r", token_file], user).returncode:
            return f"as the user {USER}: the backup units' token file {token_file} can't be read"
    except (ConfigError, OSError) as error:
        return f"{BACKUP_ENV} can't be checked: {error}"
    return ""


def run_as(
    arguments: list[str], user: pwd.struct_passwd | None, stdin: str = "", variables: Mapping[str, str] = {}
) -> subprocess.CompletedProcess[str]:
    """Run a program. Another user gets `stdin`, and neither root's terminal nor its variables, which may hold secrets."""
    if user is None:
        return subprocess.run(
            arguments, env={**unset_environment(), **variables}, capture_output=True, errors="replace", check=False
        )
    return subprocess.run(
        arguments,
        env={"PATH": os.environ.get("PATH", os.defpath), "HOME": user.pw_dir, **variables},
        cwd="/",
        user=user.pw_uid,
        group=user.pw_gid,
        extra_groups=os.getgrouplist(user.pw_name, user.pw_gid),
        start_new_session=True,
        input=stdin,
        capture_output=True,
        errors="replace",
        check=False,
    )


def validate_file(
    file: Path, with_files: bool = True, user: pwd.struct_passwd | None = None, variables: Mapping[str, str] = {}
) -> Report:
    """Return a file's errors and warnings, as the program that reads it reports them.
    Without `with_files`, files that the settings refer to are not read. A daemon's check runs as `user`."""
    try:
        reader = _reader(file)
    except ConfigError as error:
        return Report([str(error)], [])
    if reader == "coordctl":
        try:
            resolve({}, {}, file, Path(os.devnull))
        except ConfigError as error:
            return Report([str(error)], [])
        return Report([], [])
    options = ["--check-definitions", str(file)] if not reader else ["--check", "--config", str(file)]
    options += [] if with_files else ["--no-files"]
    done = run_as(
        [*program(reader or "coordd-agent"), *options], user, variables={} if reader == "coordd" else variables
    )
    lines = [line.partition(": ") for line in done.stderr.splitlines()]
    errors = [text for label, _, text in lines if label in _PROGRAMS.values()]
    if done.returncode and not errors:
        errors = [listed(f"{file} can't be checked:", done.stderr.strip().splitlines()[-MAX_LISTED:])]
    return Report(errors, [text for label, _, text in lines if label == "note"])


def _reader(file: Path) -> str:
    """Return the program whose settings this file has, or "" for services and checks."""
    if is_directory(file) or file.suffix.lower() != ".toml":
        return ""
    if file.name in _PROGRAMS:
        return _PROGRAMS[file.name]
    values = read_toml(file)
    if values.keys() & _OF_SERVERS:
        return "coordd"
    return "coordd-agent" if values.keys() & _OF_AGENTS or isinstance(values.get("checks"), dict) else ""
