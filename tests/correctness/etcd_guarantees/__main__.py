"""Run the workload against a cluster, and check its history. Exit with 1 if the run fails."""

import argparse
import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

import msgspec

from coordd.processes.children import ProcessError
from tests.compat.clients.packages import LEFT_OUT, LeftOutError
from tests.correctness import etcd_guarantees
from tests.correctness.etcd_guarantees.activity import activity, shortfalls
from tests.correctness.etcd_guarantees.checks import violations
from tests.correctness.etcd_guarantees.history import History
from tests.correctness.etcd_guarantees.targets import Coordd, Etcd, Target
from tests.correctness.etcd_guarantees.workload import StalledError, Workload

_EXAMPLES = 3


def main() -> int:
    parser = argparse.ArgumentParser(description=etcd_guarantees.__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--target", choices=("coordd", "etcd"), default="coordd")
    parser.add_argument("--programs", type=Path, help="directory with the target's programs, such as OTHER/.venv/bin")
    parser.add_argument("--seconds", type=float, default=30, help="minimum duration")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--skip-read-index", action="store_true", help="plant this bug, and exit with 0 only if it is found"
    )
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="coordd-guarantees-"))
    try:
        target = (
            Etcd(directory, options.programs)
            if options.target == "etcd"
            else Coordd(directory, options.programs, skip_read_index=options.skip_read_index)
        )
    except LeftOutError as error:
        shutil.rmtree(directory)
        print(f"skipped: {error}")
        return LEFT_OUT
    history = History()
    errors = asyncio.run(_run(target, history, options.seed, options.seconds))
    print(", ".join(f"{name}: {count}" for name, count in activity(history, target.minimum).items()))
    # An aborted run has an incomplete change log, so its history cannot be checked.
    missing = {"too little activity": shortfalls(history, target.minimum)}
    failures = {"run": errors} if errors else violations(history) | missing
    if options.skip_read_index:
        shutil.rmtree(directory)
        stale = [message for message in failures.get("linearizable", ()) if "stale" in message]
        print(f"the planted bug caused {len(stale)} stale reads", *errors, *stale[:1], sep="\n  ")
        return 0 if stale else 1
    if not any(failures.values()):
        shutil.rmtree(directory)
        print(f"{options.target}, seed {options.seed}: all guarantees hold")
        return 0
    for name, messages in failures.items():
        if messages:
            print(f"FAILED {name} ({len(messages)})", *messages[:_EXAMPLES], sep="\n  ")
    (directory / "history.json").write_bytes(msgspec.json.encode(history))
    print(f"{options.target}, seed {options.seed}: the history and the logs are in {directory}")
    return 1


async def _run(target: Target, history: History, seed: int, seconds: float) -> list[str]:
    """Return the errors that aborted the run."""
    errors: list[str] = []
    try:
        for process in target.processes:
            process.start()
        await Workload(target, history, seed).run(seconds)
    except* (StalledError, ProcessError) as group:
        errors += map(str, group.exceptions)
    finally:
        for process in target.processes:
            process.kill()
    return errors


if __name__ == "__main__":
    sys.exit(main())
