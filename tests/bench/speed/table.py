"""Formats the results of several runs as a Markdown table."""

import statistics
from collections.abc import Sequence

from tests.bench.speed.measure import Result, Sample, median_sample

HEADER = """\
| Load | coordd, per second | Peer | Ratio | Faster | CPU, µs: agent, leader, follower | Peer: the same | Generator, cores |
|---|---|---|---|---|---|---|---|"""

AGAINST_HEADER = """\
| Load | Per second | Other installation | Ratio | Its range in all rounds | CPU, µs: agent, leader, follower | Other: the same |
|---|---|---|---|---|---|---|"""


def row(runs: Sequence[Result]) -> str:
    ratios = [round(statistics.median(run.ratios), 2) for run in runs]
    sides = [run.ours for run in runs], [run.peer for run in runs]
    medians = [median_sample(samples) for samples in sides]
    cells = (
        runs[0].name,
        *(format_range([sample.rate for sample in samples], ",.0f") for samples in sides),
        format_range(ratios, ".2f"),
        "coordd" if min(ratios) > 1 else "peer" if max(ratios) < 1 else "neither",
        *map(_cpu, medians),
        ", ".join(f"{sample.generator_us * sample.rate / 1e6:.2f}" for sample in medians),
    )
    return f"| {' | '.join(cells)} |"


def against_row(runs: Sequence[Result]) -> str:
    """Format a comparison of two installations. The range of the rounds shows the noise of even a single run."""
    ratios = [ratio for run in runs for ratio in run.ratios]
    medians = median_sample([run.ours for run in runs]), median_sample([run.peer for run in runs])
    cells = (
        runs[0].name,
        *(f"{sample.rate:,.0f}" for sample in medians),
        f"{statistics.median(ratios):.2f}",
        format_range(ratios, ".2f"),
        *map(_cpu, medians),
    )
    return f"| {' | '.join(cells)} |"


def format_range(values: Sequence[float], spec: str) -> str:
    low, high = format(min(values), spec), format(max(values), spec)
    return low if low == high else f"{low}\N{EN DASH}{high}"


def _cpu(sample: Sample) -> str:
    times = [sample.cpu_us.get(role) for role in ("agent", "leader", "follower")]
    return ", ".join("-" if us is None else f"{us:.{int(us < 9.95)}f}" for us in times)
