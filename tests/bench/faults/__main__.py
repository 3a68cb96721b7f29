"""Measure seconds without writes and lost locks under partial failures, and print Markdown tables. This needs root.

Each trial has a new cluster of three servers and three client hosts, in network namespaces of its own. The exit code
is 1 if coordd loses a lock, a session or a healthy instance, or if a trial fails to run. No time affects it.

etcd 3.5.16 and Consul 1.8.7 come from Debian's packages. `etcd` has its default election timeout of 1,000 ms, and
`etcd-300ms` has coordd's. The faults need nftables and iproute2.
"""

import argparse
import contextlib
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier
from pathlib import Path

from coordd.processes.children import PYTHON
from coordd.processes.guarded import on_death_of
from tests.bench.compare import worktree
from tests.bench.faults.faults import FAULTS, plan_waves
from tests.bench.faults.products import PRODUCTS, python_path
from tests.bench.faults.results import Result, describe, tables
from tests.bench.faults.trial import ROOT, Trial, run
from tests.bench.faults.workload import TTL_S
from tests.support.packages import LEFT_OUT, LeftOutError
from tests.support.waiting import TIMEOUT_S

_FORK = multiprocessing.get_context("fork")
_STAGGER_S, _BURST_STAGGER_S = 1.0, 10.0
"""The time between the faults of a wave. An election or a burst should have the CPU to itself."""


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.faults", description=__doc__)
    parser.add_argument("--products", nargs="+", default=list(PRODUCTS), choices=list(PRODUCTS))
    parser.add_argument("--faults", nargs="+", default=list(FAULTS), choices=list(FAULTS))
    parser.add_argument("--repeats", type=int, default=1, help="trials of each fault; the table shows the worst")
    parser.add_argument("--jobs", type=int, default=5, help="clusters at the same time; half as many for bursts")
    parser.add_argument(
        "--seconds",
        type=float,
        default=2 * TTL_S + 5,
        help="duration of a fault; Consul expires a session after twice its TTL",
    )
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--source", type=Path, default=ROOT, metavar="DIRECTORY", help="run this checkout of coordd")
    source.add_argument("--commit", help="run this commit of coordd, in a temporary worktree")
    parser.add_argument("--logs", type=Path, metavar="DIRECTORY", help="keep the logs of all trials here")
    options = parser.parse_args()
    if min(options.repeats, options.jobs) < 1 or options.seconds < TTL_S:
        parser.error(f"--repeats and --jobs must be at least 1, and --seconds at least {TTL_S}")
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "nft", "ss", "tc"))):
        parser.error("this benchmark needs root, nftables and iproute2")
    return options


def _check_source(tree: Path) -> None:
    command = [*PYTHON, "-c", "import coordd; print(coordd.__file__)"]
    imported = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": python_path(tree)}, text=True).strip()
    if tree not in Path(imported).parents:
        raise SystemExit(f"the coordd that is measured would be {imported}, not the one in {tree}")


def _run_in_child(
    trial: Trial, delay_s: float, logs: Path | None, barrier: Barrier, parent: int, pipe: Connection
) -> None:
    def synchronize() -> None:
        with contextlib.suppress(threading.BrokenBarrierError):  # another trial has failed
            barrier.wait(5 * TIMEOUT_S)

    os.setsid()  # Ctrl-C must reach only the parent, or a second signal would interrupt the cleanup
    on_death_of(parent, signal.SIGTERM)
    with tempfile.TemporaryDirectory(prefix="faults-") as name:
        try:
            pipe.send(run(trial, Path(name), synchronize, delay_s))
        except Exception:
            barrier.abort()
            logs = logs or Path(tempfile.gettempdir())
            raise
        finally:
            if logs:
                logs.mkdir(parents=True, exist_ok=True)
                kept = tempfile.mkdtemp(prefix=f"{trial.product}-{trial.fault}-", dir=logs)
                for log in Path(name).glob("*.log"):
                    shutil.copy(log, kept)
                print(f"{trial.product} {trial.fault}: the logs are in {kept}", file=sys.stderr)


def _run_wave(trials: Sequence[Trial], logs: Path | None) -> Iterator[tuple[Trial, Result | None]]:
    """Run trials at the same time. The result is None for a trial that has failed and printed its error."""
    barrier, children = _FORK.Barrier(len(trials)), []
    try:
        for number, trial in enumerate(trials):
            delay_s = number * (_BURST_STAGGER_S if FAULTS[trial.fault].burst else _STAGGER_S)
            receiver, sender = _FORK.Pipe(duplex=False)
            child = _FORK.Process(target=_run_in_child, args=(trial, delay_s, logs, barrier, os.getpid(), sender))
            child.start()
            children.append((trial, child, receiver))
            sender.close()
        for trial, child, receiver in children:
            child.join()
            yield trial, receiver.recv() if child.exitcode == 0 else None
    finally:
        for _, child, _ in children:
            child.terminate()
        for _, child, receiver in children:
            child.join()
            receiver.close()


def _run_all(options: argparse.Namespace, source: Path) -> bool:
    """Print the tables, and return whether all trials ran and coordd lost nothing."""
    results = {fault: {product: [] for product in options.products} for fault in options.faults}
    passed = True
    for product in options.products:
        for wave in plan_waves(options.faults * options.repeats, options.jobs):
            trials = [Trial(product, fault, options.seconds, source) for fault in wave]
            for trial, result in _run_wave(trials, options.logs):
                print(f"{product} {trial.fault}: {describe(result) if result else 'error'}", file=sys.stderr)
                results[trial.fault][product] += [result] if result else []
                passed &= result is not None and not (product == "coordd" and result.has_losses)
    print(tables({FAULTS[fault].description: row for fault, row in results.items()}))
    return passed


def main() -> int:
    options = _parse()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        for product in options.products:
            PRODUCTS[product].download()
    except LeftOutError as error:
        print(f"left out: {error}", file=sys.stderr)
        return LEFT_OUT
    with worktree(options.commit) if options.commit else contextlib.nullcontext(options.source) as source:
        _check_source(source.resolve())
        return 0 if _run_all(options, source.resolve()) else 1


if __name__ == "__main__":
    sys.exit(main())
