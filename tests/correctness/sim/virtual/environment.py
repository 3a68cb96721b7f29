"""The objects that all components of a run share: time, network, checkers, trace, counters and settings."""

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from coordd.raft.settings import RaftSettings
from tests.correctness.sim.checkers.invariants import Invariants
from tests.correctness.sim.checkers.oracle import Oracle
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.trace import Trace
from tests.correctness.sim.virtual.clock import Schedule
from tests.correctness.sim.virtual.network import Network


@dataclass(frozen=True)
class Options:
    """The command line's options for a run."""

    seed: int
    seconds: float = 20.0
    servers: int = 5
    paranoid: bool = False
    """Messages are encoded, and `checkers/paranoid.py` rechecks all invariants."""
    standbys: bool = False
    """New learners are standbys, which replace live and failed voters."""
    locks: bool = False
    """Clients mostly use locks."""
    bootstrap: bool = False
    """The servers bootstrap their cluster under faults (`bootstrap.py`)."""
    admit: bool = False
    """Disks are wiped, and their servers rejoin (`disk_wipes.py`)."""
    reports: bool = False
    """Servers exchange status reports, so that leaders are placed by health and latency too."""
    budgets: bool = False
    """Budgets are tiny, so that ordinary queries and entries take several loop iterations."""


@dataclass(frozen=True)
class Tuning:
    """Server settings and latencies, drawn from the seed. Thresholds are small, so that rare events are common."""

    raft: RaftSettings
    floors: tuple[float, ...]
    """Each server multiplies the election timeout by one of these factors."""
    priorities: tuple[int, ...]
    """Each server has one of these priorities."""
    broken: float
    """The probability that a connection to a live server is reported as down."""
    write_latency: float
    """Mean seconds for one group of writes."""
    apply_latency: float
    loop_latency: float
    """Mean seconds from an event to the loop iteration that handles it."""
    apply_entries: int
    """The maximum number of entries in one batch."""
    checkpoint_ms: int
    checkpoint_entries: int
    """The state is checkpointed after this many entries, or after `checkpoint_ms`."""
    scrub_seconds: int
    compare_entries: int
    """Applied entries between two comparisons of digests."""
    compact_after_entries: int
    trailing_entries: int
    """Entries kept before a checkpoint when the log is compacted."""
    chunk_bytes: int
    credits: int
    receivers: int
    idle_seconds: float
    keep_seconds: float
    """The fields from `chunk_bytes` to here configure snapshot transfers."""
    wal_limit: int
    tail_bytes: int


@dataclass
class Environment:
    options: Options
    tuning: Tuning
    rng: SeededRandom
    schedule: Schedule
    network: Network
    invariants: Invariants
    oracle: Oracle
    trace: Trace
    directory: Path
    """The memory-backed parent of the servers' data directories."""
    counts: Counter[str] = field(default_factory=Counter)
    quiet_until: float = 0.0
    """Clients are idle until this time, so that the log does not grow."""

    def record(self, who: str, what: str, subject: object = None) -> None:
        self.trace.record(self.schedule.now, who, what, subject)
