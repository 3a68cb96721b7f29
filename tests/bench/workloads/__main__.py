"""Measure large states, live watches and idle clusters beside etcd 3.5.16 and Consul 1.8.7, and print a Markdown table.

    python -m tests.bench.workloads
    python -m tests.bench.workloads fill --scale 0.1 --stores coordd ../older-checkout

fill    one server gets 100,000 values of 1,500 bytes under random keys
shrink  one server returns 1 GB of space, which was freed in random order
join    a fourth server joins three that have 600 MB
watch   200 puts a second reach 64 watchers
idle    three servers and an agent with five HTTP checks have no requests

A store is coordd, etcd, consul, or the directory of another checkout of coordd. Consul takes part only in `idle`.
Each case starts new servers, one store after the other. Their files are under TMPDIR, and need up to 8 GB.

Where the stores differ:

fill    CPU time, bytes and memory are the server's. They omit coordd's agent, which translates etcd's API.
join    coordd sends a snapshot. etcd sends its log, which it compacts only after 100,000 entries.
        coordd has access control, and its puts use an agent's HTTP API. etcd's puts go to the leader.
"""

import argparse
from pathlib import Path

from tests.bench.workloads import idle, large_states, live_watches
from tests.bench.workloads.stores import PRODUCTS, Case, Run
from tests.support.packages import LeftOutError

CASES: dict[str, Case] = {
    "fill": large_states.fill,
    "shrink": large_states.shrink,
    "join": large_states.join,
    "watch": live_watches.watch,
    "idle": idle.idle,
}


def _store(name: str) -> str:
    if name not in PRODUCTS and not (Path(name) / "coordd" / "coordd").is_dir():
        raise argparse.ArgumentTypeError(f"{name!r} is neither one of {', '.join(PRODUCTS)} nor a checkout of coordd")
    return name


def _measure(case: str, run: Run) -> dict[str, str]:
    if run.store == "consul" and case != "idle":
        return {}
    try:
        return dict(CASES[case](run))
    except LeftOutError as error:
        return {case: f"skipped: {error}"}


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench.workloads", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help="default: all")
    parser.add_argument("--stores", nargs="+", type=_store, default=list(PRODUCTS), metavar="STORE")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the numbers of keys")
    parser.add_argument("--seconds", type=float, default=20.0, help="duration of `watch` and `idle`")
    parser.add_argument("--scrub-interval", type=int, metavar="S", help="storage.scrub_interval_s of coordd's servers")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown case {min(unknown)!r}: choose from {', '.join(CASES)}")
    runs = [Run(store, options.scale, options.seconds, options.scrub_interval) for store in options.stores]
    print(f"| Case | {' | '.join(options.stores)} |\n|---|{'---|' * len(runs)}")
    for case in options.cases or CASES:
        columns = [_measure(case, run) for run in runs]
        for name in dict.fromkeys(name for column in columns for name in column):
            print(f"| {name} | {' | '.join(column.get(name, '-') for column in columns)} |", flush=True)


if __name__ == "__main__":
    main()
