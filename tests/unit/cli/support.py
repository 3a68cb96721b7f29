"""Ways to run coordctl, and builders that several test files share."""

import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from coordd.messages import query as q
from coordd.messages.command import CheckDefinition, ServiceDefinition
from tests.unit.cli.small_cluster import coordctl

COORDCTL = (sys.executable, "-m", "coordd_cli.main")
"""Starts coordctl without the fork server, for tests that need a `Popen` or a terminal."""


@dataclass(frozen=True)
class Cli:
    """Runs coordctl with a fixed environment and fixed options, such as the address of a server."""

    environment: Mapping[str, str]
    options: Sequence[str] = ()

    def run(self, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[str]:
        return coordctl(*self.options, *arguments, environment=self.environment, stdin=stdin)

    def __call__(self, *arguments: str, status: int = 0, stdin: bytes = b"") -> str:
        """Assert the exit code, and return standard output followed by standard error."""
        done = self.run(*arguments, stdin=stdin)
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    def stdout(self, *arguments: str, status: int = 0) -> str:
        """Assert the exit code, and return standard output alone."""
        done = self.run(*arguments)
        assert done.returncode == status, done.stderr
        return done.stdout


@contextmanager
def running(
    environment: dict[str, str], directory: Path, *arguments: str, out: Path | None = None
) -> Iterator[tuple[Path, subprocess.Popen[bytes]]]:
    """Run a command that must not exit during the block. Yield the file with its standard error, and the process."""
    stderr = directory / "stderr"
    with stderr.open("wb") as errors, (out or directory / "out").open("wb") as output:
        process = subprocess.Popen([*COORDCTL, *arguments], env=environment, stdout=output, stderr=errors)
    try:
        yield stderr, process
        assert process.poll() is None, "coordctl has exited"
    finally:
        process.kill()
        process.wait()


def instance(name: str, node: str, status: str = "passing", tags: tuple[str, ...] = ()) -> q.HealthEntry:
    check = q.CheckInfo(node, CheckDefinition("alive", "Alive", status), "", (), 1, 1)
    service = q.ServiceInfo(node, ServiceDefinition(name, name, tags, port=80), 1, 1)
    return q.HealthEntry(q.NodeInfo(node, f"{node}.example", "", {}, {}, 1, 1), service, (check,))
