"""Compare coordd's throughput with that of etcd 3.5.16 and Consul 1.8.7, and print a Markdown table.

Both sides run at the same time on loopback, and take turns. Each run starts new clusters, and its ratio is the median of
its rounds. The table has the lowest and the highest value of the runs, and calls a side faster only if it was in each.
CPU time is the median in µs per request, for the agent, the leader and each follower, without their idle usage.
The last column has the cores that the load generator used, for coordd and for the peer. Near 1, it limits the rate.

Before a row, coordd's servers have finished their first scrub, and its agent has dropped the replicas of earlier rows.
Before the row with a full history, both sides take puts until they drop old revisions. Its rounds are five times as long.

With --against, another installation of coordd takes the place of etcd and Consul in every row. This checkout generates
the load for both.

etcd and Consul come from Debian's packages, and `kube-apiserver` from conda-forge. The Consul suites need wrk and dnsperf.
"""

import argparse
import sys
from collections import defaultdict
from collections.abc import Iterator

from tests.bench.installation import add_installation_options
from tests.bench.speed import table
from tests.bench.speed.measure import Result, compare, idle_usage
from tests.bench.speed.suites import SUITES, Sides
from tests.support.packages import LeftOutError


def _run(options: argparse.Namespace) -> Iterator[Result]:
    for suite in options.suites:
        idle: list[dict[str, float]] = []
        try:
            for case in SUITES[suite](Sides(options.installation, options.against, options.settle)):
                if options.only in case.name:
                    if options.settle:
                        case.ours.settle()
                        case.peer.settle()
                    idle = idle or [idle_usage(case.ours), idle_usage(case.peer)]
                    yield compare(case, idle, options.rounds, options.seconds)
        except LeftOutError as error:
            print(f"{suite}: skipped, {error}", file=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.speed", description=__doc__)
    parser.add_argument("--suites", nargs="+", default=list(SUITES), choices=list(SUITES))
    parser.add_argument("--only", default="", help="run the loads whose names contain this text")
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="length of one measurement")
    parser.add_argument(
        "--no-settle",
        dest="settle",
        action="store_false",
        help="start each row at once, to check that the benchmark works; the figures are then skewed",
    )
    add_installation_options(parser, "compare with this installation of coordd, in place of etcd and Consul")
    options = parser.parse_args()
    header, row = (table.AGAINST_HEADER, table.against_row) if options.against else (table.HEADER, table.row)
    results: dict[str, list[Result]] = defaultdict(list)
    for number in range(1, options.runs + 1):
        for result in _run(options):
            results[result.name].append(result)
            print(f"run {number}: {row([result])}", file=sys.stderr)
    print(header, *map(row, results.values()), sep="\n")


if __name__ == "__main__":
    main()
