"""Run the jobs of jobs.py. Without arguments, run the gate.

A run continues after a failure. It keeps each job's output in .ci/logs, and exits with 1 if a job has failed.
A job that exceeds its budget is reported, and still passes. If the host lacks something that can't be installed, the
run says so at its start, and exits with 2.
"""

import argparse
import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from features import features_of
from jobs import CONDA_FORGE, EXTENDED, HOST, JOBS, STATIC, Job, setup

ROOT = Path(__file__).parents[1]
LOGS = ROOT / ".ci" / "logs"
CORES = 2
TIMEOUT_S = 45 * 60
"""Only for a job that hangs. No budget exceeds `jobs.MAX_MINUTES`."""
LEFT_OUT = 3
"""The exit code of a command whose third-party program is no longer available (tests/support/packages.py)."""
DEFAULT_BUDGETS = "* This budget is only the default. After a run, enter the job's time as `minutes` in .ci/jobs.py."
_running: set[int] = set()
"""The process groups of the running jobs."""


class Result(NamedTuple):
    job: Job
    outcome: str
    """One of passed, left out and FAILED."""
    wall_s: float
    cpu_s: float


def environment() -> dict[str, str]:
    path = f"{ROOT}/.venv/bin:{os.environ['PATH']}:/opt/helm/bin:/opt/coredns/bin"
    variables = os.environ | {"CI": "true", "PATH": path}
    variables["PYTEST_ADDOPTS"] = f"--durations=20 {os.environ.get('PYTEST_ADDOPTS', '')}"
    variables.pop("PYTHONDONTWRITEBYTECODE", None)  # hundreds of processes would compile the same modules
    return variables


def requirements(jobs: Collection[Job]) -> list[str]:
    """Return the keys of `HOST` that these jobs require."""
    required = ["root", "apt-get"]
    if any(job.stage != STATIC for job in jobs):
        required += ["mounts", "control groups", "history"]
    programs = {CONDA_FORGE.get(name, name) for job in jobs for name in job.conda_forge.split()}
    if "micromamba" in programs or not all(shutil.which(program, path=environment()["PATH"]) for program in programs):
        required.append("micromamba")
    if any(job.npm for job in jobs):
        required.append("npm")
    return required


def is_met(requirement: str) -> bool:
    command = ["bash", "-c", HOST[requirement].check]
    return subprocess.run(command, cwd=ROOT, env=environment(), capture_output=True, check=False).returncode == 0


def execute(command: str, log: Path, deadline: float) -> tuple[int, float]:
    """Run a shell command, kill whatever it leaves behind, and return its exit code and CPU seconds."""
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
        timeout = threading.Timer(deadline - time.monotonic(), kill, [process.pid])
        timeout.start()
        _, wait_status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(wait_status)
        timeout.cancel()
        kill(process.pid)
        _running.discard(process.pid)
        if process.returncode:
            cause = f"timed out after {TIMEOUT_S} s, " if time.monotonic() >= deadline else ""
            print(f"{cause}exit code {process.returncode}: {command}", file=output)
    return process.returncode, usage.ru_utime + usage.ru_stime


def kill(group: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)


def report(*lines: str) -> None:
    """Print lines in one write, since two jobs may report at once."""
    print("".join(f"{line}\n" for line in lines), end="", flush=True)


def minutes(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


def run_job(job: Job, logs: Path) -> Result:
    """Run all commands of a job, even after one has failed, and print the end of their output."""
    log, began = logs / f"{job.name}.log", time.monotonic()
    log.write_text("")
    report(f"== {job.name}: started")
    executed = [execute(command, log, began + TIMEOUT_S) for command in job.commands]
    statuses = {status for status, _ in executed} - {0}
    outcome = "passed" if not statuses else "left out" if job.may_be_left_out and statuses == {LEFT_OUT} else "FAILED"
    result = Result(job, outcome, time.monotonic() - began, sum(cpu_s for _, cpu_s in executed))
    lines = log.read_text(encoding="utf-8", errors="replace").splitlines()[-300 if statuses else -2 :]
    report(*lines, f"== {job.name}: {outcome}, {minutes(result.wall_s)}")
    return result


def run_jobs(jobs: Sequence[Job], logs: Path) -> Iterator[Result]:
    """Run the jobs in order. Only neighbours in a stage that need one core each run together."""
    for (_, cores), neighbours in itertools.groupby(jobs, lambda job: (job.stage, job.cores)):
        with ThreadPoolExecutor(CORES // cores) as pool:
            yield from pool.map(run_job, neighbours, itertools.repeat(logs))


def default_mark(job: Job) -> str:
    return "*" if job.minutes is None else ""


def list_jobs(jobs: Sequence[Job]) -> None:
    for job in jobs:
        print(f"{job.stage:15}{job.name:22}{job.budget:3} min{default_mark(job):2}{job.purpose}")
    defaults = sum(job.budget for job in jobs if default_mark(job))
    total = f"{len(jobs)} jobs, with budgets of {sum(job.budget for job in jobs)} minutes"
    print(f"{total}, of which {defaults} are defaults\n{DEFAULT_BUDGETS}" if defaults else total)


def summarize(results: Sequence[Result], logs: Path) -> int:
    """Print a line for each job and the commands that repeat the failed ones, and return the exit code."""
    print(f"\n== summary; the logs are in {logs}")
    print(f"{'':32}{'wall':>7}{'CPU':>7}{'budget':>8}")
    for job, outcome, wall_s, cpu_s in results:
        times = f"{minutes(wall_s):>7}{minutes(cpu_s):>7}{minutes(60 * job.budget):>8}{default_mark(job)}"
        print(f"{job.name:22}{outcome:10}{times}{'  over budget' if wall_s > 60 * job.budget else ''}")
    if any(default_mark(result.job) for result in results):
        print(DEFAULT_BUDGETS)
    failed = [result.job.name for result in results if result.outcome == "FAILED"]
    for name in failed:
        print(f"to repeat: .ci/run {name}")
    return int(bool(failed))


def select(names: Collection[str], changed: Collection[str] = ()) -> list[Job]:
    """Return the jobs with these names or stages, and those that cover these paths, in the table's order."""
    paths = [path for path in changed if Path(path).name != "DESIGN.md"]  # only the gate's lint tests read these files
    features = {feature for path in paths for feature in features_of(path)}
    return [
        job
        for job in JOBS
        if {job.name, job.stage} & {*names}
        or features & {*job.features.split()}
        or any(path.startswith(job.paths) for path in paths)
    ]


def changed_since(base: str) -> list[str]:
    """Return the paths that differ from this commit, with uncommitted and new files."""
    commands = (
        ["diff", "-z", "--name-only", "--no-renames", "--end-of-options", base, "--"],
        ["ls-files", "-z", "--others", "--exclude-standard"],
    )
    listed = b"".join(subprocess.check_output(["git", *command], cwd=ROOT) for command in commands)
    return os.fsdecode(listed).split("\0")[:-1]


def stop(number: int, _: object) -> None:
    for group in list(_running):
        kill(group)
    os._exit(128 + number)


def parse(arguments: Sequence[str]) -> tuple[list[Job], bool]:
    """Return the jobs that the arguments select, and whether they are only to be listed."""
    parser = argparse.ArgumentParser(prog=".ci/run", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="JOB", help="a job, or a stage for all its jobs")
    parser.add_argument("--changed", metavar="BASE", help="run the extended jobs that cover the changes since a commit")
    parser.add_argument("--all", action="store_true", help="run the gate and all extended jobs, which takes hours")
    parser.add_argument("--list", action="store_true", help="only list the selected jobs, or else all jobs")
    options = parser.parse_args(arguments)
    if unknown := {*options.names} - {name for job in JOBS for name in (job.name, job.stage)}:
        parser.error(f"unknown job {', '.join(sorted(unknown))}; see --list")
    if options.all or not (options.names or options.changed is not None):
        return [job for job in JOBS if options.all or options.list or job.stage != EXTENDED], options.list
    try:
        return select(options.names, () if options.changed is None else changed_since(options.changed)), options.list
    except subprocess.CalledProcessError:
        parser.error(f"can't compare with {options.changed!r}: expected a commit")


def main() -> int:
    jobs, only_list = parse(sys.argv[1:])
    if only_list or not jobs:
        list_jobs(jobs)
        return 0
    if missing := [name for name in requirements(jobs) if not is_met(name)]:
        for name in missing:
            print(f".ci/run needs {name}: {HOST[name].advice}", file=sys.stderr)
        return 2
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, stop)
    LOGS.mkdir(exist_ok=True)
    began = time.monotonic()
    results = [run_job(setup(jobs), LOGS)]
    if results[0].outcome == "passed":
        results += run_jobs(jobs, LOGS)
    status = summarize(results, LOGS)
    print(f"== all: {minutes(time.monotonic() - began)}")
    return status


if __name__ == "__main__":
    sys.exit(main())
