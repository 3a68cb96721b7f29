"""One run: an installation that the seed chooses, and then random procedures."""

import contextlib
from typing import TextIO

from tests.correctness.sim.agents.operator import procedures
from tests.correctness.sim.agents.operator.admin import Admin, StuckError
from tests.correctness.sim.agents.operator.advice import REACTIONS
from tests.correctness.sim.agents.operator.invariants import Invariants
from tests.correctness.sim.agents.operator.site import open_site
from tests.correctness.sim.agents.runs import Outcome, measured_run
from tests.correctness.sim.randomness import SeededRandom

STEPS = 4


def run(seed: int, trace_file: TextIO | None = None) -> Outcome:
    with measured_run() as outcome, open_site(SeededRandom(f"operator/{seed}"), trace_file) as site:
        admin = Admin(site, Invariants(site, outcome.violations), REACTIONS, outcome.counts)
        with contextlib.suppress(StuckError):
            _operate(admin, outcome)
        outcome.counts["virtual seconds"] += int(site.now)
    return outcome


def _operate(admin: Admin, outcome: Outcome) -> None:
    rng = admin.site.rng.branch("procedures")
    servers, admit, is_released = rng.choice((1, 3, 3)), rng.happens(0.5), rng.happens(0.6)
    admin.overlooks_warning = rng.happens(0.7)
    outcome.scenario = f"{'released' if is_released else 'new'} settings, expect = {servers}{', admit' * admit}"
    procedures.install(admin, servers=servers, admit=admit, is_released=is_released)
    admin.verify()
    procedures.back_up(admin)
    for _ in range(STEPS):
        admin.old_voters = len(admin.voters)
        weights = {each: weight for each, (weight, is_possible) in procedures.PROCEDURES.items() if is_possible(admin)}
        (procedure,) = rng.choices(list(weights), list(weights.values()))
        outcome.scenario += f"; {procedure.__name__}"
        outcome.counts[f"procedure: {procedure.__name__}"] += 1
        admin.site.record("operator", f"===== {procedure.__name__}")
        procedure(admin)
        admin.ask_autopilot()
        admin.verify()
        if outcome.violations:
            return
    admin.verify(every_voter=True)
    admin.follow_advice_until(lambda: not admin.site.ask_agent_for_problem(), "the agent reports no problem")
