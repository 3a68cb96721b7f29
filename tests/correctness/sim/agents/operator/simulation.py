"""One run: an installation that the seed chooses, and then random procedures."""

import contextlib
from collections.abc import Iterator
from typing import TextIO

from tests.correctness.sim.agents.operator import host_procedures, procedures
from tests.correctness.sim.agents.operator.admin import Admin, StuckError
from tests.correctness.sim.agents.operator.advice import REACTIONS
from tests.correctness.sim.agents.operator.invariants import Invariants
from tests.correctness.sim.agents.operator.site import open_site
from tests.correctness.sim.agents.runs import Outcome, measured_run
from tests.correctness.sim.randomness import SeededRandom

STEPS = 4
"""The procedures for servers in a run. Each may be followed by idle hours, and by procedures for hosts."""


def run(seed: int, trace_file: TextIO | None = None) -> Outcome:
    with measured_run() as outcome, open_site(SeededRandom(f"operator/{seed}"), trace_file) as site:
        admin = Admin(site, Invariants(site, outcome.violations), REACTIONS, outcome.counts)
        with contextlib.suppress(StuckError):
            _operate(admin, outcome)
        outcome.counts["virtual seconds"] += int(site.now)
    return outcome


def _operate(admin: Admin, outcome: Outcome) -> None:
    site, rng = admin.site, admin.site.rng.branch("procedures")
    servers, admit, is_released = rng.choice((1, 3, 3)), rng.happens(0.5), rng.happens(0.6)
    admin.overlooks_warning = rng.happens(0.7)
    outcome.scenario = f"{'released' if is_released else 'new'} settings, expect = {servers}{', admit' * admit}"
    procedures.install(admin, servers=servers, admit=admit, is_released=is_released)
    admin.verify()
    procedures.back_up(admin)
    for procedure in _choose_procedures(admin, rng):
        outcome.scenario += f"; {procedure.__name__}"
        outcome.counts[f"procedure: {procedure.__name__}"] += 1
        site.record("operator", f"===== {procedure.__name__}")
        procedure(admin)
        if procedure in procedures.PROCEDURES:
            admin.ask_autopilot()
            admin.verify()
        else:
            admin.check_dns()
        if outcome.violations:
            return
    for agent in site.agents:
        site.redeploy(agent)
    admin.verify(every_voter=True)
    admin.overlooks_warning = False
    admin.follow_advice_until(admin.solve_problems, "no agent reports a problem")
    admin.check_dns()


def _choose_procedures(admin: Admin, rng: SeededRandom) -> Iterator[procedures.Procedure]:
    """Yield each procedure once the previous one has run, because the choice depends on the result."""
    for _ in range(STEPS):
        yield _choose(admin, procedures.PROCEDURES, rng)
        # Agents seldom depend on their learned servers alone, so more happens to them while they do.
        have_moved = any(admin.is_outdated(agent.settings) for agent in admin.site.agents)
        for _ in range(2 if have_moved else admin.host_rng.choice((0, 0, 1, 2))):
            if admin.host_rng.happens(0.2):
                yield host_procedures.idle
            yield _choose(admin, host_procedures.PROCEDURES, admin.host_rng)


def _choose(admin: Admin, table: procedures.Procedures, rng: SeededRandom) -> procedures.Procedure:
    admin.old_voters = len(admin.voters)
    weights = {each: weight for each, (weight, is_possible) in table.items() if is_possible(admin)}
    return rng.choices(list(weights), list(weights.values()))[0]
