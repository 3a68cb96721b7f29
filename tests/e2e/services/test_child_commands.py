"""All commands of coordctl that run a program start it as a shell would."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.launchers import python_command
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("child-commands")]

RUNS_ON = None
"""In place of an exit code: the command continues until it is stopped."""
PROGRAMS = "script", "missing", "not-executable"
EXIT_CODES: dict[str, tuple[int | None, ...]] = {
    "lock job": (0, 1, 1),
    "lock --pass-exit job": (0, 127, 126),
    "elect job": (0, 1, 1),
    "watch service web": (RUNS_ON, RUNS_ON, RUNS_ON),
    "template DIR/in:DIR/out --once": (0, 2, 2),
    "services restart web --min-healthy 0 --drain 0 --observe 0": (0, 2, 2),
}
"""For each of `PROGRAMS`."""


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AgentProcess]:
    with ServerCluster(tmp_path_factory.mktemp("cluster"), 1) as cluster, AgentProcess(cluster, "h1") as agent:
        cluster.bootstrap()
        agent.start()
        agent.register("web", port=80)
        yield agent


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("line", EXIT_CODES, ids=lambda line: line.split()[0])
def test_script_without_an_interpreter_line_runs_and_other_programs_are_named(
    agent: AgentProcess, tmp_path: Path, line: str, program: str
) -> None:
    ran, errors, expected = tmp_path / "ran", tmp_path / "errors", EXIT_CODES[line][PROGRAMS.index(program)]
    (tmp_path / "in").write_text("text")
    for name, mode in ("script", 0o755), ("not-executable", 0o644):
        (tmp_path / name).write_text(f'test "$1" = "two words" && touch {ran}\n')
        (tmp_path / name).chmod(mode)
    arguments = [*line.replace("DIR", str(tmp_path)).split(), "--", str(tmp_path / program), "two words"]
    environment = {**agent.cluster.environment, "COORD_SERVERS": "", "COORD_AGENT": f"ipc://{agent.socket}"}

    def has_outcome() -> bool:
        return ran.exists() if program == "script" else str(tmp_path / program) in errors.read_text()

    with (
        errors.open("w") as file,
        subprocess.Popen(python_command("coordctl", arguments), env=environment, stderr=file) as process,
    ):
        try:
            wait_for(lambda: process.poll() is not None or (expected is RUNS_ON and has_outcome()), "the outcome")
            assert process.poll() == expected, errors.read_text()
        finally:
            process.terminate()
    assert has_outcome()
