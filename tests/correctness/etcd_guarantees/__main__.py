"""Run the workloads against a cluster, and check their histories. Exit with 1 if the run fails."""

import argparse
import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

import msgspec

from coordd.processes.children import ProcessError
from tests.correctness import etcd_guarantees
from tests.correctness.etcd_guarantees.activity import activity, lease_activity, shortfalls
from tests.correctness.etcd_guarantees.checks import violations
from tests.correctness.etcd_guarantees.faults import StalledError, deadline
from tests.correctness.etcd_guarantees.history import History
from tests.correctness.etcd_guarantees.lease_workload import LeaseWorkload
from tests.correctness.etcd_guarantees.targets import Coordd, Etcd, Target
from tests.correctness.etcd_guarantees.workload import KEYS, TEXT_KEYS, Workload
from tests.support.packages import LEFT_OUT, LeftOutError

_EXAMPLES = 3
_WORKLOADS = ("keys", "leases")


def main() -> int:
    parser = argparse.ArgumentParser(description=etcd_guarantees.__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--target", choices=("coordd", "etcd"), default="coordd")
    parser.add_argument("--programs", type=Path, help="directory with the target's programs, such as OTHER/.venv/bin")
    parser.add_argument("--seconds", type=float, default=30, help="minimum duration of the workload of keys")
    parser.add_argument("--workloads", nargs="+", choices=_WORKLOADS, default=_WORKLOADS)
    parser.add_argument("--leases", type=int, default=300, help="number of leases that are renewed on one stream")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--text-keys", action="store_true", help="write no binary key")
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
    histories = {name: History() for name in (["keys"] if options.skip_read_index else options.workloads)}
    errors = asyncio.run(_run(target, histories, options))
    # An aborted run has an incomplete change log, so its history cannot be checked.
    failures = {"run": errors} if errors else _check(target, histories)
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
    for name, history in histories.items():
        (directory / f"{name}.json").write_bytes(msgspec.json.encode(history))
    print(f"{options.target}, seed {options.seed}: the histories and the logs are in {directory}")
    return 1


def _check(target: Target, histories: dict[str, History]) -> dict[str, list[str]]:
    """Print the activity of each workload, and return the violations by guarantee."""
    failures: dict[str, list[str]] = {}
    for workload, history in histories.items():
        minimum = target.minimum if workload == "keys" else target.lease_minimum
        counts = activity(history, minimum) if workload == "keys" else lease_activity(history, minimum)
        print(f"{workload}:", ", ".join(f"{name}: {count}" for name, count in counts.items()))
        for name, messages in (violations(history) | {"too little activity": shortfalls(counts, minimum)}).items():
            failures.setdefault(name, []).extend(messages)
    return failures


async def _run(target: Target, histories: dict[str, History], options: argparse.Namespace) -> list[str]:
    """Return the errors that aborted the run."""
    errors: list[str] = []
    try:
        for process in target.processes:
            process.start()
        if isinstance(target, Coordd):
            async with deadline("the cluster to start"):
                await target.prepare()
        if "keys" in histories:
            keys = TEXT_KEYS if options.text_keys else KEYS
            await Workload(target, histories["keys"], options.seed, keys).run(options.seconds)
        if "leases" in histories:
            await LeaseWorkload(target, histories["leases"], options.seed, options.leases).run()
    except* (StalledError, ProcessError) as group:
        errors += map(str, group.exceptions)
    finally:
        if isinstance(target, Coordd):
            target.admin.close()
            target.network.close()
        for process in target.processes:
            process.kill()
    return errors


if __name__ == "__main__":
    sys.exit(main())
