"""Time and disk space of a join, a backup and a restore with a large state: `python -m tests.bench.large_state`.

Three servers hold values of 10 kB under random keys, while a client writes 20 more each second.

    python -m tests.bench.large_state join                   # a fourth server becomes a voter
    python -m tests.bench.large_state backup restore join    # in this order, without a break
"""

import argparse
import tempfile
from pathlib import Path

from tests.support.large_state import MIB, LargeCluster, prepare_state

OPERATIONS = ("join", "backup", "restore")


def run(cluster: LargeCluster, operation: str) -> None:
    backup = cluster.directory / "backup.snap"
    with cluster.phase(operation):
        if operation == "join":
            cluster.add_server()
        else:
            cluster.coordctl("backup", "backup", "save" if operation == "backup" else "restore", backup)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("operations", nargs="+", choices=OPERATIONS, help="`restore` needs a `backup` before it")
    parser.add_argument("--keys", type=int, default=60_000)
    parser.add_argument("--writes-per-s", type=float, default=20.0)
    parser.add_argument("--state", type=Path, help="keep the prepared state in this file, and use it if it exists")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        state = options.state or Path(directory, "state.db")
        if not state.exists():
            prepare_state(state, options.keys)
        print(f"the state file has {state.stat().st_size // MIB} MiB")
        with LargeCluster(Path(directory, "cluster"), state, options.writes_per_s) as cluster:
            for operation in options.operations:
                run(cluster, operation)
            print(f"{len(cluster.failed_writes)} writes failed")
            for server in cluster.servers:
                metrics = cluster.metrics(server)
                times = [
                    f"{name} {value:.1f}"
                    for name, value in metrics.items()
                    if name.endswith("_seconds") and name.startswith("snapshot_") and value
                ]
                late = f"loop at most {metrics['tick_late_ms_max']:.0f} ms late"
                print(server.name, f"peak memory {cluster.peak_memory[server.name] // MIB} MiB", late, *times, sep=", ")


if __name__ == "__main__":
    main()
