"""Formats the results of several runs as a Markdown table."""

import statistics
from collections.abc import Sequence

from tests.bench.speed.measure import Result, Sample, median_sample

HEADER = """\
| Load | coordd, per second | Peer | Ratio | Faster | CPU, µs: agent, leader, follower | Peer: the same | Generator, cores |
|---|---|---|---|---|---|---|---|"""


def row(runs: Sequence[Result]) -> str:
    ratios = [round(statistics.median(run.ratios), 2) for run in runs]
    sides = [run.ours for run in runs], [run.peer for run in runs]
    medians = [median_sample(samples) for samples in sides]
    cells = (
        runs[0].name,
        *(_range([sample.rate for sample in samples], ",.0f") for samples in sides),
        _range(ratios, ".2f"),
        "coordd" if min(ratios) > 1 else "peer" if max(ratios) < 1 else "neither",
        *map(_cpu, medians),
        ", ".join(f"{sample.generator_us * sample.rate / 1e6:.2f}" for sample in medians),
    )
    return f"| {' | '.join(cells)} |"


def _range(values: Sequence[float], spec: str) -> str:
    low, high = format(min(values), spec), format(max(values), spec)
    return low if low == high else f"{low}\N{EN DASH}{high}"


def _cpu(sample: Sample) -> str:
    times = [sample.cpu_us.get(role) for role in ("agent", "leader", "follower")]
    return ", ".join("-" if us is None else f"{us:.{int(us < 9.95)}f}" for us in times)
