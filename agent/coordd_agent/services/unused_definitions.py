"""Finds definitions that have no effect because of the agent's settings: files in a directory that is
not read, and scripts that may not run. They fail a reload and a validation, but never a start."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path

from coordd.errors import ConfigError
from coordd_agent.services.registrations import LocalCheck, Registrations
from coordd_agent.services.services_files import definition_files
from coordd_agent.settings import AgentSettings

_USUAL_DIRECTORY = "services.d"


class UnusedDefinitions:
    def __init__(self, config: Path | None, settings: AgentSettings) -> None:
        """`config` is the agent's file. `settings` are those of the start, which a reload does not change."""
        self._directory = config.absolute().parent / _USUAL_DIRECTORY if config and not settings.services_dir else None
        self._scripts = settings.checks.scripts
        self._directory_errors = self._examine_directory()

    def errors(self, registered: Registrations) -> list[str]:
        """Examine the directory again, and return the errors of files."""
        self._directory_errors = self._examine_directory()
        scripts = [self._script_error(check) for check in self._forbidden_scripts(registered) if check.file]
        return self._directory_errors + scripts

    def problem(self, registered: Registrations) -> str:
        """Return the first error, which may be about a request's script, or "". This reads no files."""
        return next(chain(self._directory_errors, map(self._script_error, self._forbidden_scripts(registered))), "")

    def _examine_directory(self) -> list[str]:
        with suppress(ConfigError):  # the directory need not exist
            if definition_files(self._directory):
                return [
                    f"{self._directory}: is not read, because services_dir is not set: set services_dir ="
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


def _required_setting(check: LocalCheck) -> str:
    return "files" if check.file else "all"
