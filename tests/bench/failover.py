"""`python -m tests.bench.failover`: how long nobody can write when the leader dies, and when it is stopped.

Three real servers and eight clients with default settings, each with one write under way. The leader gets SIGKILL, again and
again at a random moment; what is measured is the time from there to the next acknowledged write. Then it gets SIGTERM as often;
there it is the longest silence around it. An acknowledgement that was already on its way when the leader died does not count:
the silence that is measured is the longest one behind the kill, and it ends at its end.

`--busy SECONDS` begins with something else: nobody is killed, but twice as many processes as there are cores want all of their
time, and the elections meanwhile are counted.

`--etcd N` ends with the same for three servers of etcd, which are killed N times.

In the end every acknowledged write must be there, and have taken effect once. `--thresholds` makes figures above the targets
fail too.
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

from tests.e2e.cluster import ServerCluster, ServerProcess
from tests.e2e.writers import Writers, violations
from tests.support.waiting import TIMEOUT_S, wait_for

_DEFAULT = "[storage]\nreserve_mib = 64"
"""Clusters of tests hold less back."""
_AROUND = 0.5
"""Seconds: a silence that begins so long before a graceful stop, or after its end, is part of it."""


class Outage(NamedTuple):
    """Seconds. `everybody`: until any client could write again; `each`: until every client had, one by one."""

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
            wrong += ["there were elections though nobody was killed"] if options.thresholds and elections else []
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

        report(
            "etcd: SIGKILL of the leader, to the next acknowledged write",
            [Outage(s, []) for s in failover(options.etcd)],
        )
    print("\n".join(wrong) or "as it should be")
    sys.exit(bool(wrong))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.failover", description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--stops", type=int, default=100)
    parser.add_argument("--etcd", type=int, default=0, metavar="KILLS", help="the same for etcd")
    parser.add_argument("--busy", type=float, default=0.0, metavar="SECONDS", help="first: so long under full load")
    parser.add_argument("--thresholds", action="store_true", help="figures above the targets fail")
    parser.add_argument("--folder", default=None, help="where the servers' data lie")
    parser.add_argument("--seed", type=int, default=None, help="of the moments; what else happens, chance decides")
    return parser.parse_args()


class Bench:
    """A cluster under load whose leader goes and comes back."""

    def __init__(self, cluster: ServerCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._writers = Writers(
            [(server.client_address, server.keys.public) for server in cluster.servers], pause=0.003
        )
        self._writers.start()
        self._all_have_written(0.0)

    def repeat(self, count: int, once: Callable[[ServerProcess], Outage]) -> list[Outage]:
        outages = []
        for number in range(1, count + 1):
            leader = self._cluster.whole()
            time.sleep(self._rng.uniform(0.5, 1.0))  # the moment is random: nothing is waited for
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
        asked = time.monotonic()
        leader.signal(signal.SIGTERM)
        code = leader.process.wait(TIMEOUT_S)
        if code != 0:
            raise SystemExit(f"{leader.name} ended with {code} after SIGTERM")
        ended = time.monotonic()
        self._all_have_written(ended + _AROUND)
        moments = self._writers.moments(asked - _AROUND)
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
        metrics = self._cluster.info(self._cluster.whole())
        assert metrics is not None
        return int(metrics["term"])

    def end(self) -> list[str]:
        """What is wrong with what was written."""
        books = self._writers.finish()
        metrics = self._cluster.converged()
        with self._cluster.client(timeout=TIMEOUT_S) as client:
            # In pieces: a long run writes more than fits into one answer.
            prefixes = sorted({key[: key.rindex("/") + 2] for key in books})
            found = [pair for prefix in prefixes for pair in client.kv_list(prefix, consistency="consistent")]
            wrong = violations(books, found)
        if len({each["state_digest"] for each in metrics}) != 1:
            wrong.append("the servers' states differ")
        acknowledged = sum(len(book.acknowledged) for book in books.values())
        unknown = sum(len(book.unknown) for book in books.values())
        print(f"{acknowledged} writes acknowledged, {unknown} with unknown outcome, {len(wrong)} things wrong")
        return wrong

    def _all_have_written(self, since: float) -> None:
        """Also some more than once, so that a late acknowledgement of the dead is not taken for one of the living."""
        wait_for(
            lambda: all(len(each) >= 3 for each in self._writers.moments(since).values()), "writes of every client"
        )


def end_of_silence(begin: float, moments: list[float]) -> float:
    """From `begin` to the end of the longest silence behind it."""
    return max(pairwise([begin, *moments]), key=lambda pair: pair[1] - pair[0])[1] - begin


def longest_silence(moments: list[float]) -> float:
    return max(second - first for first, second in pairwise(moments))


def quantile(values: list[float], share: float) -> float:
    """The smallest value that so large a share does not exceed."""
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
