"""`coordctl lock` over HTTP and with a restricted token, while its agent or the server is down."""

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from coordd.testing import Cluster, LocalAgent
from tests.support import fork_server
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.xdist_group("lock-outages")

RULES = 'lock_prefix "job" { policy = "write" } key_prefix "job" { policy = "write" } session_prefix "" { policy = "write" }'


@dataclass
class Host:
    cluster: Cluster
    agent: LocalAgent
    environment: dict[str, str]


@dataclass
class Running:
    program: fork_server.Program
    output: Path

    def wait_for(self, text: str) -> None:
        wait_for(lambda: text in self.output.read_text(), repr(text))

    def result(self) -> tuple[int, str]:
        return self.program.wait(TIMEOUT_S), self.output.read_text()


Start = Callable[..., Running]


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    root, token = (tmp_path_factory.mktemp("tokens") / name for name in ("root", "job"))
    with Cluster() as cluster, cluster.agent() as agent:
        environment = {**cluster.environment, "COORD_TIMEOUT_S": f"{TIMEOUT_S:g}"}

        def run(*arguments: str) -> str:
            done = fork_server.run("coordctl", arguments, environment)
            assert done.returncode == 0, done.stderr
            return done.stdout

        run("acl", "bootstrap", "--out", str(root))
        environment["COORD_TOKEN_FILE"] = str(root)
        run("acl", "policy", "write", "job", RULES)
        token.write_text(json.loads(run("acl", "token", "create", "--policy", "job", "-o", "json"))["secret"])
        del environment["COORD_SERVERS"]
        yield Host(cluster, agent, environment | {"COORD_TOKEN_FILE": str(token), "CONSUL_HTTP_ADDR": agent.http})


@pytest.fixture
def start(host: Host, tmp_path: Path) -> Iterator[Start]:
    """Yield a function that starts `coordctl`. Before that, the agent and the server run."""
    for program in (*host.cluster.servers, host.agent):
        program.start()
    started: list[fork_server.Program] = []

    def begin(*arguments: str) -> Running:
        output = tmp_path / f"output-{len(started)}"
        with output.open("w") as file:
            started.append(fork_server.start("coordctl", arguments, host.environment, None, *[file.fileno()] * 2))
        return Running(started[-1], output)

    yield begin
    for running in started:
        running.kill()


def start_job(start: Start, name: str, end: Path, *options: str) -> Running:
    """Start a job with `--once` that succeeds as soon as the file `end` exists."""
    script = f"echo working; until [ -e {end} ]; do sleep 0.05; done"
    job = start("lock", name, "--ttl", "1h", "--wait", "10m", "--once", "d", *options, "--", "sh", "-c", script)
    job.wait_for("working")
    return job


@pytest.mark.parametrize("down", ["agent", "server"])
def test_job_that_ends_in_an_outage_does_not_run_again(host: Host, start: Start, tmp_path: Path, down: str) -> None:
    job = start_job(start, f"job-{down}", tmp_path / "end", "--timeout", "2")
    program = host.agent if down == "agent" else host.cluster.servers[0]
    program.kill()
    (tmp_path / "end").touch()
    job.wait_for("recording the success of run 'd'")
    program.start()
    assert job.result()[0] == 0
    status, output = start("kv", "get", f"job-{down}/.done").result()
    assert (status, output.strip()) == (0, "d")


def test_signal_ends_the_retries_with_exit_code_11(host: Host, start: Start, tmp_path: Path) -> None:
    job = start_job(start, "job-signal", tmp_path / "end", "--timeout", "1")
    host.agent.kill()
    (tmp_path / "end").touch()
    job.wait_for("recording the success of run 'd'")
    job.program.send_signal(signal.SIGTERM)
    status, output = job.result()
    assert (status, "succeeded, but not recorded" in output) == (11, True), output


@pytest.mark.parametrize("over", ["http", "socket"])
def test_wait_that_starts_without_the_agent(host: Host, start: Start, over: str) -> None:
    option = ("--agent", str(host.agent.socket)) if over == "socket" else ()
    host.agent.kill()
    waiters = [
        start(*option, verb, f"job-{verb}-{over}", "--ttl", "1h", "--wait", "10m", "--", "echo", "worked")
        for verb in ("lock", "elect")
    ]
    for wait, expected in (("0", 5), ("200ms", 124)):
        status, output = start(*option, "lock", "job", "--wait", wait, "--", "echo", "worked").result()
        assert (status, "no agent can be reached" in output, "worked" in output) == (expected, True, False), output
    for waiter in waiters:
        waiter.wait_for("no agent can be reached")
    host.agent.start()
    for waiter in waiters:
        status, output = waiter.result()
        assert (status, "worked" in output) == (0, True), output


def test_empty_run_id_is_refused(start: Start) -> None:
    status, output = start("lock", "job", "--once", "", "--", "echo", "worked").result()
    assert (status, "--once is empty" in output, "worked" in output) == (2, True, False)


@pytest.mark.usefixtures("start")
def test_lock_of_an_unkillable_command_is_not_reported_as_renewed(host: Host) -> None:
    code = """
from coordd_cli.locks.supervisor import Outcome, Supervisor
from coordd_cli.main import main
Supervisor.run = lambda *_: Outcome(0, False, "sleep (7)", frozenset())
main()
"""
    command = [sys.executable, "-c", code, "lock", "job-unkillable", "--ttl", "1h", "--", "true"]
    done = subprocess.run(command, env=host.environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 1
    assert "is not released, and expires after its TTL" in done.stderr
    assert "stays renewed" not in done.stderr
