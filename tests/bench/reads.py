"""`python -m tests.bench.reads`: reads a second of three servers of coordd, and of etcd in turns with them.

64 clients, each with one read outstanding, of one of 10,000 keys with 256 bytes each; all ask the leader. What stands beside each
other promises the same: `default` and `consistent` see all that was acknowledged before, as etcd's linearizable reads do, and
`stale` does not ask anybody, as its serializable ones. Prints medians, and the median of each round's ratio.
"""

import argparse
import json
import random
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from coordd.messages.command import KvPut, Step
from tests.bench.etcd import PUT, RANGE, etcd_servers, field
from tests.bench.grpc_calls import call_in_turns
from tests.bench.load import KEYS, VALUE_BYTES
from tests.bench.writes import tokens
from tests.e2e.cluster import ServerCluster

SERIALIZABLE = b"\x38\x01"
THEIRS = {"default": b"", "consistent": b"", "stale": SERIALIZABLE}
AT_ONCE = 250


def main() -> None:
    options = _parse()
    if options.etcd:
        _ask_etcd(options)
        return
    rates: dict[tuple[str, str], list[float]] = {}
    with _coordd(options) as ours, _etcd(options) as theirs:
        for _ in range(options.rounds):
            for consistency in options.consistencies:
                for name, command in (("coordd", ours), ("etcd", theirs)):
                    if command:
                        rate = _measure([*command, consistency], options)
                        rates.setdefault((consistency, name), []).append(rate)
    for consistency in options.consistencies:
        found = rates[consistency, "coordd"]
        text = f"{consistency:12}{statistics.median(found):10,.0f} reads/s"
        if other := rates.get((consistency, "etcd")):
            ratio = statistics.median(one / another for one, another in zip(found, other, strict=True))
            text += f"   etcd {statistics.median(other):10,.0f}   ratio {ratio:.2f}"
        print(text)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.reads", description=__doc__)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0, help="of one measurement")
    parser.add_argument("--warm-up", type=float, default=0.5)
    parser.add_argument("--consistencies", nargs="+", default=list(THEIRS), choices=list(THEIRS))
    parser.add_argument("--alone", action="store_true", help="without etcd")
    parser.add_argument("--etcd", nargs=2, metavar=("ADDRESS", "CONSISTENCY"), help=argparse.SUPPRESS)
    return parser.parse_args()


def _measure(command: list[str], options: argparse.Namespace) -> float:
    command = [*command, "--clients", str(options.clients), "--seconds", str(options.seconds)]
    child = subprocess.run([*command, "--warm-up", str(options.warm_up)], check=True, capture_output=True, text=True)
    return float(json.loads(child.stdout)["rate"])


@contextmanager
def _coordd(options: argparse.Namespace) -> Iterator[list[str]]:
    """A cluster with all the keys; the command that reads them, but for its last word."""
    with tempfile.TemporaryDirectory() as directory, ServerCluster(Path(directory)) as cluster:
        cluster.bootstrap()
        management, token = tokens(cluster)
        value = random.Random(1).randbytes(VALUE_BYTES)
        with cluster.client(timeout=30, token=management) as client:
            for first in range(0, KEYS, AT_ONCE):
                client.transact(tuple(Step(change=KvPut(f"bench/{first + n}", value)) for n in range(AT_ONCE)))
        leader = cluster.leader(management)
        who = f"{leader.client_address} {leader.keys.public} {token}"
        yield [sys.executable, "-m", "tests.bench.writes", f"--child={who}", "--reads"]


@contextmanager
def _etcd(options: argparse.Namespace) -> Iterator[list[str]]:
    if options.alone:
        yield []
        return
    with etcd_servers() as servers:
        keys = iter(range(KEYS))
        value = field(2, random.Random(1).randbytes(VALUE_BYTES))
        call_in_turns(servers[0].address, PUT, lambda: field(1, f"bench/{next(keys)}".encode()) + value, 64, calls=KEYS)
        yield [sys.executable, "-m", "tests.bench.reads", "--etcd", servers[0].address]


def _ask_etcd(options: argparse.Namespace) -> None:
    address, consistency = options.etcd
    rng = random.Random(1)
    count, _ = call_in_turns(
        address,
        RANGE,
        lambda: field(1, f"bench/{rng.randrange(KEYS)}".encode()) + THEIRS[consistency],
        options.clients,
        options.warm_up,
        options.seconds,
    )
    json.dump({"rate": count / options.seconds}, sys.stdout)


if __name__ == "__main__":
    main()
