"""Statistics of runs, and the minimum activity that they must reach: an idle simulator proves nothing."""

from collections import Counter
from dataclasses import dataclass, field

FLOORS: dict[str, tuple[float, float]] = {
    "operations": (20.0, float("inf")),
    "faults": (1.0, float("inf")),
    "changes and snapshots": (0.05, float("inf")),
    "leader permille": (400.0, 950.0),
}
"""Minimum and maximum per simulated second, over all runs. The last bounds the share of time with a leader."""
LONG = 1000.0
"""After this many simulated seconds, no counter may still be 0."""


@dataclass
class Summary:
    """Counts of one run, or of many."""

    counts: Counter[str] = field(default_factory=Counter)
    runs: int = 0
    simulated: float = 0.0
    real: float = 0.0

    def add(self, other: Summary) -> None:
        self.counts.update(other.counts)
        self.runs += other.runs
        self.simulated += other.simulated
        self.real += other.real

    def measured(self) -> dict[str, float]:
        """Return the rates that `FLOORS` bounds."""
        seconds = max(self.simulated, 1e-9)
        counts = self.counts
        snapshots = counts["snapshots installed"] + counts["membership changes"]
        return {
            "operations": counts["operations"] / seconds,
            "faults": counts["faults"] / seconds,
            "changes and snapshots": snapshots / seconds,
            "leader permille": counts["leader permille"] / max(1, self.runs),
        }

    def shortfalls(self, min_speed: float = 0.0) -> list[str]:
        """Describe the rates that are out of bounds and, in a long series, the events that never occurred."""
        never = [name for name, count in sorted(self.counts.items()) if not count and self.simulated >= LONG]
        slow = [f"speed: {self.speed:.0f} x real time is less than {min_speed:g}"] if self.speed < min_speed else []
        return [
            f"{name}: {value:.2f} is not within {FLOORS[name][0]:g} .. {FLOORS[name][1]:g}"
            for name, value in self.measured().items()
            if not FLOORS[name][0] <= value <= FLOORS[name][1]
        ] + [*(f"{name}: never" for name in never), *slow]

    @property
    def speed(self) -> float:
        """Return the simulated seconds per second of CPU time."""
        return self.simulated / max(self.real, 1e-9)

    def line(self) -> str:
        c = self.counts
        return (
            f"{c['events']} events, {c['operations']} operations, {c['faults']} faults, {c['fact leader']} elections, "
            f"{c['snapshots installed']} snapshots, {c['membership changes']} changes, "
            f"leader {c['leader permille'] / 10 / max(1, self.runs):.0f} %, "
            f"{self.speed:.0f} x real time"
        )

    def table(self) -> str:
        lines = [
            f"{self.runs} runs, {self.simulated:.0f} simulated seconds in {self.real:.1f} of one core: {self.speed:.0f} x"
        ]
        lines += [
            f"  {name:<40} {count:>12}" for name, count in sorted(self.counts.items()) if name != "leader permille"
        ]
        lines += ["averages per simulated second:"]
        lines += [f"  {name:<40} {value:>12.2f}" for name, value in self.measured().items()]
        return "\n".join(lines)
