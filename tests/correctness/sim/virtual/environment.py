"""What every part of the world shares: time, network, judge, trace, counts and the run's settings."""

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from coordd.raft.settings import RaftSettings
from tests.correctness.sim.checkers.invariants import Invariants
from tests.correctness.sim.checkers.oracle import Oracle
from tests.correctness.sim.randomness import Chance
from tests.correctness.sim.trace import Trace
from tests.correctness.sim.virtual.clock import Schedule
from tests.correctness.sim.virtual.network import Network

__all__ = ["Options", "Surroundings", "Tuning"]


@dataclass(frozen=True)
class Options:
    """What the command line says about a run."""

    seed: int
    seconds: float = 20.0
    servers: int = 5
    paranoid: bool = False
    """Messages travel as bytes, and everything is judged again from scratch (`witness`)."""
    standbys: bool = False
    """New learners stand by, and change places with voters, dead or alive."""
    locks: bool = False
    """Clients do little else than take locks."""
    founding: bool = False
    """The servers found their cluster themselves, under faults (`bootstrap.py`)."""
    admit: bool = False
    """Disks are emptied, and their servers taken in anew (`emptied.py`)."""
    reports: bool = False
    """Servers exchange status reports, so that leaders are placed by health and latency too."""
    budgets: bool = False
    """Budgets are tiny, so that ordinary queries and entries take several turns."""


@dataclass(frozen=True)
class Tuning:
    """How this run's servers are set up: drawn from the seed. Thresholds are small, so that rare things are common."""

    raft: RaftSettings
    floors: tuple[float, ...]
    """Factors of the election timeout, of which each server's settings have one."""
    priorities: tuple[int, ...]
    """Likewise."""
    broken: float
    """How likely it is that a server that lives can't be reached at a given moment, for no reason."""
    write_latency: float
    """Mean seconds for one group of writes."""
    apply_latency: float
    loop_latency: float
    """Mean seconds from an event to the turn of the loop that takes it up, with what else came meanwhile."""
    apply_entries: int
    """Most entries applied at once."""
    checkpoint_ms: int
    checkpoint_entries: int
    """Applied entries between two checkpoints of the state; or so much time."""
    scrub_seconds: int
    compare_entries: int
    """Applied entries between two comparisons of digests."""
    compact_after_entries: int
    trailing_entries: int
    """Entries kept behind a checkpoint when the log is compacted."""
    chunk_bytes: int
    credits: int
    receivers: int
    idle_seconds: float
    keep_seconds: float
    """Of `server.snapshots.Snapshots`."""
    wal_limit: int
    tail_bytes: int


@dataclass
class Surroundings:
    options: Options
    tuning: Tuning
    rng: Chance
    schedule: Schedule
    network: Network
    invariants: Invariants
    oracle: Oracle
    trace: Trace
    folder: Path
    """Memory-backed; the servers' data folders lie in it."""
    counts: Counter[str] = field(default_factory=Counter)
    quiet_until: float = 0.0
    """Clients have nothing to do until then: a cluster whose log stands still."""

    def say(self, who: str, what: str, subject: object = None) -> None:
        self.trace.say(self.schedule.now, who, what, subject)
