"""Compare coordd's throughput with that of etcd 3.5.16 and Consul 1.8.7, and print a Markdown table.

Both sides run at the same time on loopback, and take turns. The ratio is the median of the rounds, followed by the lowest and
the highest. CPU time is in µs per request, for the agent, the leader and each follower, without their idle usage.
The last column has the cores that the load generator used, for coordd and for the peer. Near 1, it limits the rate.

etcd and Consul come from Debian's packages, and `kube-apiserver` from conda-forge. The Consul suites need wrk and dnsperf.
"""

import argparse
import statistics

from tests.bench.speed.measure import Result, Sample, compare, idle_usage
from tests.bench.speed.suites import SUITES
from tests.support.packages import LeftOutError

_HEADER = """\
| Load | coordd, per second | Peer | Ratio | CPU, µs: agent, leader, follower | Peer: the same | Generator, cores |
|---|---|---|---|---|---|---|"""


def _cpu(sample: Sample) -> str:
    times = [sample.cpu_us.get(role) for role in ("agent", "leader", "follower")]
    return ", ".join("-" if us is None else f"{us:.{int(us < 9.95)}f}" for us in times)


def _row(result: Result) -> str:
    ratios = result.ratios
    cells = (
        result.name,
        f"{result.ours.rate:,.0f}",
        f"{result.peer.rate:,.0f}",
        f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
        _cpu(result.ours),
        _cpu(result.peer),
        ", ".join(f"{sample.generator_us * sample.rate / 1e6:.2f}" for sample in (result.ours, result.peer)),
    )
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.speed", description=__doc__)
    parser.add_argument("--suites", nargs="+", default=list(SUITES), choices=list(SUITES))
    parser.add_argument("--only", default="", help="run the loads whose names contain this text")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="length of one measurement")
    options = parser.parse_args()
    print(_HEADER)
    for suite in options.suites:
        idle: list[dict[str, float]] = []
        try:
            for case in SUITES[suite]():
                if options.only in case.name:
                    idle = idle or [idle_usage(case.ours), idle_usage(case.peer)]
                    print(_row(compare(case, idle, options.rounds, options.seconds)), flush=True)
        except LeftOutError as error:
            print(f"| {suite}: skipped, {error} |")


if __name__ == "__main__":
    main()
