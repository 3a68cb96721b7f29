"""`coordctl validate`: check files before a program is started or reloaded with them."""

import os
import subprocess
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from coordd.errors import ConfigError
from coordd.processes.children import program, unset_environment
from coordd.processes.file_access import exists, is_directory
from coordd.settings.config import read_toml
from coordd_cli.call import Call, command
from coordd_cli.settings import resolve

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
    """Warnings name what the program would ignore, such as a misspelled block. They do not change the exit code."""
    files = [file for path in paths or [Path("/etc/coordd")] for file in _files(path)]
    by_file = {file: validate_file(file, not no_files) for file in files}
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
    if errors:
        raise ConfigError(f"errors found: {len(errors)}")


def _files(path: Path) -> list[Path]:
    """Return the program configuration files in a directory. If it has none, the directory itself
    is validated as a directory of service definitions. Raises: ConfigError."""
    if not exists(path):
        raise ConfigError(f"{path} does not exist")
    return [path / name for name in _PROGRAMS if exists(path / name)] or [path]


def validate_file(file: Path, with_files: bool = True) -> Report:
    """Return a file's errors and warnings, as the program that reads it reports them.
    Without `with_files`, files that the settings refer to are not read."""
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
    done = subprocess.run(
        [*program(reader or "coordd-agent"), *options],
        env=unset_environment(),
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    lines = [line.partition(": ") for line in done.stderr.splitlines()]
    errors = [text for label, _, text in lines if label in _PROGRAMS.values()]
    if done.returncode and not errors:
        errors = [f"{file} can't be checked: {done.stderr.strip()}"]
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
