"""The sizes that cases run at, and the rows that they report."""

from dataclasses import dataclass
from typing import NamedTuple

TARGET_FLEET = 10_000


@dataclass(frozen=True)
class Sizes:
    idle_agents: int = TARGET_FLEET
    """Results for fewer agents are extrapolated to `TARGET_FLEET`."""
    scenario_agents: int = 3_000
    slowdown: float = 1.5
    """The clocks of a fleet and its servers run at least this many times slower than real time."""
    seconds: float = 8.0
    """Minimum simulated time for which a fleet is observed."""
    instances: int = 5_000
    watchers: int = 500
    large_view_instances: int = 2_200
    policies: int = 10_000
    keys: int = 100_000
    changes: int = 30_000
    probes: int = 500


SHORT = Sizes(100, 60, 1.0, 1.0, 100, 10, 50, 200, 2_000, 1_000, 20)


class Row(NamedTuple):
    case: str
    measured: str
    aim: str = ""
    met: bool | None = None
    """None if the row has no aim."""

    def __str__(self) -> str:
        verdict = {True: "yes", False: "NO", None: ""}[self.met]
        return f"| {self.case} | {self.measured} | {self.aim} | {verdict} |"


HEADER = "| Case | Measured | Aim | Met |\n|---|---|---|---|"


def ms(seconds: float) -> str:
    return f"{seconds * 1e3:,.0f} ms" if seconds >= 0.01 else f"{seconds * 1e3:.2f} ms"


def size(count: float) -> str:
    return f"{count / 1e6:,.1f} MB" if abs(count) >= 1e6 else f"{count / 1e3:,.2f} kB"
