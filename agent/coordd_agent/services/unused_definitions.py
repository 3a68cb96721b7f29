"""Finds definitions that have no effect: files in a directory that is not read, misspelled blocks, and
scripts that may not run. They fail a reload and a validation, but never a start."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path

from coordd.errors import ConfigError
from coordd.processes.file_access import is_file
from coordd.settings.config import read_toml
from coordd_agent.services.registrations import LocalCheck, Registrations
from coordd_agent.services.services_files import definition_files
from coordd_agent.settings import AgentSettings

_USUAL_DIRECTORY = "services.d"


class UnusedDefinitions:
    def __init__(self, config: Path | None, settings: AgentSettings) -> None:
        """`config` is the agent's file. `settings` are those of the start, which a reload does not change."""
        self._config = None if settings.services_dir else config
        self._scripts = settings.checks.scripts
        self._directory_errors = self._examine_directory()

    def errors(self, registered: Registrations) -> list[str]:
        """Examine the directory again, and return the errors of files."""
        self._directory_errors = self._examine_directory()
        scripts = [self._script_error(check) for check in self._forbidden_scripts(registered) if check.file]
        return [*self._directory_errors, *misspelled_blocks(registered), *scripts]

    def problem(self, registered: Registrations) -> str:
        """Return the first error, which may be about a request's script, or "". This reads no files."""
        scripts = map(self._script_error, self._forbidden_scripts(registered))
        return next(chain(self._directory_errors, misspelled_blocks(registered), scripts), "")

    def _examine_directory(self) -> list[str]:
        if self._config is None:
            return []
        directory = self._config.absolute().parent / _USUAL_DIRECTORY
        with suppress(ConfigError):  # the directory need not exist
            if definition_files(directory) and not _is_read_by_another_agent(directory, self._config):
                return [
                    f"{directory}: is not read, because services_dir is not set: set services_dir ="
                    f' "{_USUAL_DIRECTORY}" and restart the agent, or remove the definitions'
                ]
        return []

    def _forbidden_scripts(self, registered: Registrations) -> Iterator[LocalCheck]:
        for check in registered.checks.values():
            if check.spec.script and self._scripts not in ("all", _required_setting(check)):
                yield check

    def _script_error(self, check: LocalCheck) -> str:
        file = f"{check.file}: " if check.file else ""
        effect = "keeps its service out of DNS" if check.service_id else "counts as passing"
        return (
            f'{file}check {check.spec.id} is not run and {effect}: set checks.scripts = "{_required_setting(check)}"'
            " and restart the agent, or remove the check"
        )


def misspelled_blocks(registered: Registrations) -> Iterator[str]:
    """Yield an error for each misspelled block. Rejected files have their own errors."""
    for file, definitions in registered.files.accepted.items():
        for name in () if file in registered.files.rejected else definitions.content.misspelled:
            yield f"{file}: {name:.64} is not a known block, and is ignored: write service, services, check or checks"


def _is_read_by_another_agent(directory: Path, config: Path) -> bool:
    """Return whether another settings file next to `config` names the directory as its `services_dir`."""
    for file in config.parent.glob("*.toml"):
        with suppress(ConfigError, OSError, ValueError):  # the file may be private to another user
            named = read_toml(file).get("services_dir") if file != config and is_file(file) else None
            if isinstance(named, str) and directory.samefile(file.parent / named):
                return True
    return False


def _required_setting(check: LocalCheck) -> str:
    return "files" if check.file else "all"
