"""Measure how long writes stall when the leader is killed or stopped: `python -m tests.bench.failover`.

Three real servers serve eight clients with default settings, each with one write in flight. After a SIGKILL of the
leader at a random moment, the outage lasts until the end of the longest gap between acknowledgements, so that
acknowledgements already in flight don't count. For a SIGTERM, it is the longest gap around the shutdown.

- `--busy SECONDS` first counts elections while twice as many busy processes run as there are cores.
- `--etcd N` finally kills the leader of three etcd servers N times.
- `--thresholds` fails if a result is above its target.

The command always fails if an acknowledged write is lost or duplicated.
"""

import argparse
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.support.writers import Writers, violations

_DEFAULT = "[storage]\nreserve_mib = 64"
"""The default reserve, which test clusters otherwise reduce."""
_AROUND = 0.5
"""A gap within this many seconds of a graceful stop is attributed to it."""


class Outage(NamedTuple):
    """The seconds until any client could write again (`everybody`), and until each client could (`each`)."""

    everybody: float
    each: list[float]


def main() -> None:
    options = _parse()
    seed = options.seed if options.seed is not None else random.SystemRandom().getrandbits(32)
    print(f"seed {seed}", flush=True)
    with (
        tempfile.TemporaryDirectory(dir=options.folder) as directory,
        ServerCluster(Path(directory), extra=_DEFAULT) as cluster,
    ):
        cluster.bootstrap()
        bench = Bench(cluster, random.Random(seed))
        wrong = []
        if options.busy:
            elections = bench.elections_under_load(options.busy)
            print(f"{elections} elections in {options.busy:.0f} s with all cores busy", flush=True)
            wrong += ["there were elections although no server was killed"] if options.thresholds and elections else []
        if options.kills:
            outages = bench.repeat(options.kills, bench.kill)
            report("SIGKILL of the leader, to the next acknowledged write", outages)
            wrong += above_targets([outage.everybody for outage in outages]) if options.thresholds else []
        if options.stops:
            outages = bench.repeat(options.stops, bench.stop)
            report("graceful stop of the leader, longest silence", outages)
            silences = [outage.everybody for outage in outages]
            if options.thresholds and quantile(silences, 0.99) > 0.2:
                wrong.append("graceful stops: p99 is above 0.2 s")
        wrong += bench.end()
    if options.etcd:
        from tests.bench.etcd import failover
        from tests.bench.speed.deployments import etcd_program

        report(
            "etcd: SIGKILL of the leader, to the next acknowledged write",
            [Outage(s, []) for s in failover(etcd_program(), options.etcd)],
        )
    print("\n".join(wrong) or "as it should be")
    sys.exit(bool(wrong))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.failover", description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--stops", type=int, default=100)
    parser.add_argument("--etcd", type=int, default=0, metavar="KILLS", help="the same for etcd")
    parser.add_argument(
        "--busy", type=float, default=0.0, metavar="SECONDS", help="first count elections under full CPU load"
    )
    parser.add_argument("--thresholds", action="store_true", help="fail if a result is above its target")
    parser.add_argument("--folder", default=None, help="the directory for the servers' data")
    parser.add_argument("--seed", type=int, default=None, help="for the moments of the kills and stops")
    return parser.parse_args()


class Bench:
    """A cluster under load whose leader is repeatedly killed or stopped, and restarted."""

    def __init__(self, cluster: ServerCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._writers = Writers(cluster.seeds, pause=0.003)
        self._writers.start()
        self._all_have_written(0.0)

    def repeat(self, count: int, once: Callable[[ServerProcess], Outage]) -> list[Outage]:
        outages = []
        for number in range(1, count + 1):
            leader = self._cluster.wait_until_caught_up()
            time.sleep(self._rng.uniform(0.5, 1.0))  # strike at a random moment
            outages.append(once(leader))
            print(f"{number:4}: {1000 * outages[-1].everybody:5.0f} ms", flush=True)
            leader.start()
        return outages

    def kill(self, leader: ServerProcess) -> Outage:
        killed = time.monotonic()
        leader.kill()
        self._all_have_written(time.monotonic())
        moments = self._writers.moments(killed)
        everybody = sorted(moment for each in moments.values() for moment in each)
        return Outage(end_of_silence(killed, everybody), [end_of_silence(killed, each) for each in moments.values()])

    def stop(self, leader: ServerProcess) -> Outage:
        signalled = time.monotonic()
        leader.signal(signal.SIGTERM)
        code = leader.process.wait(TIMEOUT_S)
        if code != 0:
            raise SystemExit(f"{leader.name} ended with {code} after SIGTERM")
        ended = time.monotonic()
        self._all_have_written(ended + _AROUND)
        moments = self._writers.moments(signalled - _AROUND)
        everybody = sorted(moment for each in moments.values() for moment in each)
        return Outage(longest_silence(everybody), [longest_silence(each) for each in moments.values()])

    def elections_under_load(self, seconds: float) -> int:
        before = self._term()
        load = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(2 * (os.cpu_count() or 1))]
        try:
            time.sleep(seconds)
        finally:
            for process in load:
                process.kill()
                process.wait()
        return self._term() - before

    def _term(self) -> int:
        metrics = self._cluster.info(self._cluster.wait_until_caught_up())
        assert metrics is not None
        return int(metrics["term"])

    def end(self) -> list[str]:
        """Stop the writers, and return all violations."""
        records = self._writers.finish()
        metrics = self._cluster.converged()
        with self._cluster.client(timeout=TIMEOUT_S) as client:
            # A long run writes more than fits into one reply.
            prefixes = sorted({key[: key.rindex("/") + 2] for key in records})
            pairs = [pair for prefix in prefixes for pair in client.kv_list(prefix, consistency="consistent")]
            problems = violations(records, pairs)
        if len({each["state_digest"] for each in metrics}) != 1:
            problems.append("the servers' states differ")
        acknowledged = sum(len(record.acknowledged) for record in records.values())
        unknown = sum(len(record.unknown) for record in records.values())
        print(f"{acknowledged} writes acknowledged, {unknown} with unknown outcome, {len(problems)} things wrong")
        return problems

    def _all_have_written(self, since: float) -> None:
        """Wait for three writes of each client, so that a late acknowledgement of the dead leader is not enough."""
        wait_for(
            lambda: all(len(each) >= 3 for each in self._writers.moments(since).values()), "writes of every client"
        )


def end_of_silence(begin: float, moments: list[float]) -> float:
    """Return the time from `begin` to the end of the longest gap after it."""
    return max(pairwise([begin, *moments]), key=lambda pair: pair[1] - pair[0])[1] - begin


def longest_silence(moments: list[float]) -> float:
    return max(second - first for first, second in pairwise(moments))


def quantile(values: list[float], share: float) -> float:
    """Return the smallest value that at least this share of the values does not exceed."""
    return sorted(values)[max(0, -(-len(values) * int(1000 * share) // 1000) - 1)]


def report(what: str, outages: list[Outage]) -> None:
    print(f"{what}, {len(outages)} times:")
    for name, values in (
        ("of any client", [outage.everybody for outage in outages]),
        ("of each client", [seconds for outage in outages for seconds in outage.each]),
    ):
        if not values:
            continue
        p50, p90, p99 = (1000 * quantile(values, share) for share in (0.5, 0.9, 0.99))
        late, very_late = (sum(value > limit for value in values) for limit in (1.5, 3.0))
        print(
            f"  {name:14}  p50 {p50:5.0f} ms   p90 {p90:5.0f} ms   p99 {p99:5.0f} ms   max {1000 * max(values):5.0f} ms"
            f"   above 1.5 s: {late}   above 3 s: {very_late}",
            flush=True,
        )


def above_targets(seconds: list[float]) -> list[str]:
    wrong = []
    if quantile(seconds, 0.5) > 0.6:
        wrong.append("kills: p50 is above 0.6 s")
    if sum(value > 1.5 for value in seconds) > len(seconds) / 100:
        wrong.append("kills: more than one in a hundred is above 1.5 s")
    if max(seconds) > 3.0:
        wrong.append("kills: one is above 3 s")
    return wrong


if __name__ == "__main__":
    main()
