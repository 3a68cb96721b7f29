"""Prints the demo's commands, runs exactly those lines in `sh`, and prints their output.

Each line gets a new shell, which first repeats the earlier definitions of variables and functions.
`coordctl` replaces that shell, so it must be the last command of its line.
"""

import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import TypeAlias

from coordd.processes.advice import command_line
from coordd.processes.children import ProcessError, clean_environment, program, wait_for
from coordd_cli.dev.demo.report import Report

Row: TypeAlias = dict[str, str]
Process: TypeAlias = subprocess.Popen[str]
Result: TypeAlias = subprocess.CompletedProcess[str]

_COMMAND_S = 20.0
_POLL_S = 0.1


class CommandError(ProcessError):
    """A command took too long, or failed so that the step can't continue."""


def rows_of(table: str) -> list[Row]:
    """Parse a table of coordctl. The keys are its headings, in lower case."""
    head, _, body = table.partition("\n")
    columns = {
        heading[1].lower(): slice(heading.start(), heading.end() if heading.end() < len(head) else None)
        for heading in re.finditer(r"(\S+) *", head)
    }
    return [{name: line[column].strip() for name, column in columns.items()} for line in body.splitlines()]


class Shell:
    def __init__(self, directory: Path, report: Report) -> None:
        # The system's coordctl.toml may select JSON.
        self.environment = clean_environment(directory, COORD_OUTPUT="table")
        self._directory, self._report = directory, report
        # coordctl need not be in the PATH. With `exec` it gets the shell's pid, and so its signals.
        self._definitions = [f'coordctl() {{ exec {command_line(program("coordctl"))} "$@"; }}']
        self._running: list[Process] = []

    def define(self, line: str) -> None:
        """Print a line that applies to all later commands, such as an `export`."""
        self._report.line(line)
        self._definitions.append(line)

    def run(self, line: str, *, may_fail: bool = False) -> Result:
        """Run a command. Raises: CommandError."""
        return self.run_all(line, may_fail=may_fail)[0]

    def run_all(self, *lines: str, may_fail: bool = False) -> list[Result]:
        """Run commands concurrently, and print them in order. Raises: CommandError."""
        results = []
        for line, process in [(line, self._spawn(line)) for line in lines]:
            self._report.line(line)
            result = self.finish(process)
            if result.returncode and not may_fail:
                raise CommandError(f"exit code {result.returncode} instead of 0: {result.stderr.strip()}")
            results.append(result)
        return results

    def start(self, line: str) -> Process:
        """Start a command in the background."""
        self._report.line(f"{line} &")
        return self._spawn(line)

    def finish(self, process: Process) -> Result:
        """Wait for a command, and print its output. Raises: CommandError on a timeout."""
        result = self._wait(process)
        self._report.output(result.stderr + result.stdout)
        return result

    def poll(self, line: str, condition: Callable[[list[Row]], object], timeout: float) -> list[Row]:
        """Repeat a command until its table meets a condition, and print only the last output."""
        self._report.line(line)
        output = ""

        def attempt() -> list[Row] | None:
            nonlocal output
            result = self._wait(self._spawn(line))
            output, rows = result.stderr + result.stdout, rows_of(result.stdout)
            return rows if result.returncode == 0 and condition(rows) else None

        try:
            return wait_for(f"the expected result of `{line}`", attempt, timeout, _POLL_S)
        finally:
            self._report.output(output)

    def close(self) -> None:
        for process in self._running:
            process.kill()
            process.communicate()
        self._running.clear()

    def _spawn(self, line: str) -> Process:
        process = subprocess.Popen(
            ["sh", "-c", "\n".join([*self._definitions, line])],
            cwd=self._directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self._running.append(process)
        return process

    def _wait(self, process: Process) -> Result:
        try:
            stdout, stderr = process.communicate(timeout=_COMMAND_S)
        except subprocess.TimeoutExpired as error:
            raise CommandError(f"the command took longer than {_COMMAND_S:g} s") from error
        self._running.remove(process)
        return Result(process.args, process.returncode, stdout, stderr)
