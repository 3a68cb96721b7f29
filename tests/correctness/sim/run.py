"""Run one seed of the simulator, and report the outcome."""

import time
import traceback
from dataclasses import dataclass
from typing import TextIO
from unittest import mock

from coordd.server.leader import auto_join
from tests.correctness.sim.checkers.violation import Violation
from tests.correctness.sim.disk_wipes import SILENT_S
from tests.correctness.sim.gc_pause import gc_disabled
from tests.correctness.sim.simulation import Simulation, memory_directory
from tests.correctness.sim.summary import Summary
from tests.correctness.sim.virtual.environment import Options
from tests.correctness.sim.virtual.free_space import constant_free_space


@dataclass
class Outcome:
    options: Options
    summary: Summary
    failure: str = ""
    """The failure in one line, or empty if the run passed."""
    report: str = ""
    """The end of the trace."""

    @property
    def invariant(self) -> int:
        """Return the number of the violated invariant, or 0 if the run passed or failed otherwise."""
        words = self.failure.split()
        return int(words[1].rstrip(":")) if words[:1] == ["invariant"] else 0


def run(options: Options, trace_file: TextIO | None = None, simulation_class: type[Simulation] = Simulation) -> Outcome:
    """Run a seed. An exception of a simulated server is reported as a failure, not raised."""
    started = time.process_time()
    failure = report = ""
    silent = SILENT_S if options.admit else auto_join.SILENT_S
    with (
        memory_directory() as directory,
        gc_disabled(),
        constant_free_space(),
        mock.patch.object(auto_join, "SILENT_S", silent),
    ):
        sim = simulation_class(options, directory, trace_file)
        try:
            sim.run()
        except Violation as violation:
            failure = str(violation)
        except Exception as error:
            failure = f"{type(error).__name__}: {error}"
            report = "".join(traceback.format_exception(error)) + "\n"
        finally:
            sim.close()
        if failure:
            report += "\n".join(sim.env.trace.newest())
    summary = Summary(sim.env.counts, 1, sim.env.schedule.now, time.process_time() - started)
    return Outcome(options, summary, failure, report)


def replay_line(options: Options) -> str:
    """Return the command that reproduces this run."""
    flags = "".join(
        f" --{name}"
        for name in ("paranoid", "standbys", "locks", "bootstrap", "admit", "budgets")
        if getattr(options, name)
    )
    return (
        f"python -m tests.correctness.sim --seeds {options.seed}..{options.seed} --seconds {options.seconds:g}"
        f" --servers {options.servers}{flags} --trace trace.txt"
    )
