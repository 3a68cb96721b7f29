"""Run the jobs of jobs.py. Without arguments, run the gate.

A run continues after a failure. It keeps each job's output in .ci/logs, and exits with 1 if a job has failed.
"""

import argparse
import contextlib
import itertools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from jobs import EXTENDED, JOBS, Job, setup

ROOT = Path(__file__).parents[1]
LOGS = ROOT / ".ci" / "logs"
CORES = 2
TIMEOUT_S = 45 * 60
"""Only for a job that hangs. Each is meant to take less than 30 minutes."""
LEFT_OUT = 3
"""The exit code of a command whose third-party program is no longer available (tests/support/packages.py)."""
_running: set[int] = set()
"""The process groups of the running jobs."""


class Result(NamedTuple):
    name: str
    outcome: str
    """One of passed, left out and FAILED."""
    seconds: float


def environment() -> dict[str, str]:
    variables = os.environ | {"CI": "true", "PATH": f"{ROOT}/.venv/bin:{os.environ['PATH']}:/opt/helm/bin"}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)  # hundreds of processes would compile the same modules
    return variables


def execute(command: str, log: Path, deadline: float) -> int:
    """Run a shell command, kill whatever it leaves behind, and return its exit code."""
    with log.open("a", encoding="utf-8", buffering=1) as output:
        print(f"$ {command}", file=output)
        process = subprocess.Popen(
            ["bash", "-euo", "pipefail", "-c", command],
            cwd=ROOT,
            env=environment(),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        _running.add(process.pid)
        try:
            process.wait(deadline - time.monotonic())
        except subprocess.TimeoutExpired:
            print(f"timed out after {TIMEOUT_S} s", file=output)
        kill(process.pid)
        _running.discard(process.pid)
        if status := process.wait():
            print(f"exit code {status}: {command}", file=output)
    return status


def kill(group: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)


def report(*lines: str) -> None:
    """Print lines in one write, since two jobs may report at once."""
    print("".join(f"{line}\n" for line in lines), end="", flush=True)


def run_job(job: Job, logs: Path) -> Result:
    """Run all commands of a job, even after one has failed, and print the end of their output."""
    log, began = logs / f"{job.name}.log", time.monotonic()
    log.write_text("")
    report(f"== {job.name}: started")
    statuses = {execute(command, log, began + TIMEOUT_S) for command in job.commands} - {0}
    outcome = "passed" if not statuses else "left out" if job.may_be_left_out and statuses == {LEFT_OUT} else "FAILED"
    result = Result(job.name, outcome, time.monotonic() - began)
    lines = log.read_text(encoding="utf-8", errors="replace").splitlines()[-300 if statuses else -2 :]
    report(*lines, f"== {job.name}: {outcome}, {result.seconds:.0f} s")
    return result


def run_jobs(jobs: Sequence[Job], logs: Path) -> Iterator[Result]:
    """Run the jobs in order. Only neighbours in a stage that need one core each run together."""
    for (_, cores), neighbours in itertools.groupby(jobs, lambda job: (job.stage, job.cores)):
        with ThreadPoolExecutor(CORES // cores) as pool:
            yield from pool.map(run_job, neighbours, itertools.repeat(logs))


def summarize(results: Sequence[Result], logs: Path) -> int:
    """Print a line for each job and the commands that repeat the failed ones, and return the exit code."""
    print(f"\n== summary; the logs are in {logs}")
    for result in results:
        print(f"{result.name:22}{result.outcome:10}{result.seconds:5.0f} s")
    failed = [result.name for result in results if result.outcome == "FAILED"]
    for name in failed:
        print(f"to repeat: .ci/run {name}")
    return int(bool(failed))


def select(names: Sequence[str], *, everything: bool) -> list[Job]:
    """Return the jobs with these names or stages, in the table's order. The default is the gate."""
    if names and not everything:
        return [job for job in JOBS if {job.name, job.stage} & {*names}]
    return [job for job in JOBS if everything or job.stage != EXTENDED]


def stop(number: int, _: object) -> None:
    for group in list(_running):
        kill(group)
    os._exit(128 + number)


def main() -> int:
    parser = argparse.ArgumentParser(prog=".ci/run", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="JOB", help="a job, or a stage for all its jobs")
    parser.add_argument("--all", action="store_true", help="run the gate and all extended jobs, which takes hours")
    parser.add_argument("--list", action="store_true", help="list the jobs with their stages")
    options = parser.parse_args()
    if unknown := {*options.names} - {name for job in JOBS for name in (job.name, job.stage)}:
        parser.error(f"unknown job {', '.join(sorted(unknown))}; see --list")
    if options.list:
        for job in JOBS:
            print(f"{job.stage:15}{job.name:22}{job.purpose}")
        return 0
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, stop)
    LOGS.mkdir(exist_ok=True)
    jobs, began = select(options.names, everything=options.all), time.monotonic()
    if run_job(setup(jobs), LOGS).outcome != "passed":
        return 1
    status = summarize(list(run_jobs(jobs, LOGS)), LOGS)
    print(f"== all: {time.monotonic() - began:.0f} s")
    return status


if __name__ == "__main__":
    sys.exit(main())
