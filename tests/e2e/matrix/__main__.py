"""Check on real processes that each feature survives each event that happens to clusters.

    python -m tests.e2e.matrix                                           all pairs, three at a time: an hour
    python -m tests.e2e.matrix --part 3/40                               a fortieth of them
    python -m tests.e2e.matrix --feature lease-freed --event imported    one pair
    python -m tests.e2e.matrix --event upgraded --old 61c3528b           from that version; skipped without one
    python -m tests.e2e.matrix --initial all --old 0.2.0                 all drills from each initial state
    python -m tests.e2e.matrix --initial grown --event disk-replaced     one drill

After the event, the user must observe the same as before, or the command must have been refused with a reason and
without effect. Anything else is a failure, unless `accepted.py` names the page that documents it. A drill must also
end with a single cluster that still has its ACLs. The command exits with 1 if there is a failure.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tests.e2e.matrix.accepted import page
from tests.e2e.matrix.datacenter import Datacenter
from tests.e2e.matrix.events import DENY, EVENTS
from tests.e2e.matrix.features import FEATURES
from tests.e2e.matrix.initial_states import DRILLS, INITIAL_STATES, InitialState
from tests.e2e.matrix.procedures import Procedures
from tests.e2e.matrix.steps import SETTLE_S, RefusedError, Steps
from tests.support import fork_server
from tests.support.released import unpack
from tests.support.runner.needs import is_there
from tests.support.waiting import wait_for

STEADY_S = {"held": 10.5, "host": 3.0}
"""How long the observation must stay the same, by kind: longer than a TTL, or than the anti-entropy interval."""
_LEAVES_INITIAL_STATE = ("restored-elsewhere", "upgrade-rolled-back", "upgrade-finalized")


def final_difference(observe: Callable[[], str], want: str, steady_s: float) -> str:
    """Return "" if the expected observation appears in time and stays, or else the last observation."""
    until = time.monotonic() + SETTLE_S
    while (seen := observe()) != want:
        if time.monotonic() > until:
            return seen
        time.sleep(0.3)
    time.sleep(steady_s)
    return "" if (seen := observe()) == want else f"right at first, then {seen}"


def stable_observation(steps: Steps, lines: str) -> str:
    seen = steps.observe(lines)
    time.sleep(1)
    return seen if steps.observe(lines) == seen else ""


def drill_failure(steps: Steps, procedures: Procedures, refused: str, check: str) -> str:
    """Describe what is wrong after a drill, or return "". The manual's steps must not be refused."""
    try:
        if not refused:
            procedures.assert_one_protected_cluster()
            steps.run(check)
    except (RefusedError, AssertionError) as error:
        return str(error)
    return refused


def run(name: str, event_name: str, old: str, initial_state: InitialState | None = None) -> tuple[str, str]:
    """Run one feature through one event, and return the verdict and the observation."""
    feature, event, start = FEATURES[name], EVENTS[event_name], initial_state or InitialState()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="matrix-", ignore_cleanup_errors=True)))
        servers, source = max(event.servers, start.servers), old if event.old or start.old else ""
        datacenter = Datacenter(
            directory / "dc1", servers=servers, source=source, disk_mib=event.disk_mib, expect=start.expect
        )
        steps = Steps(stack.enter_context(datacenter), stack, {})
        procedures = Procedures(steps, event.servers, old)
        steps.commands |= procedures.commands
        steps.run('until serfHealth GET /v1/health/node/h1 \n until {} POST /v3/kv/range {"key": "b64:none"}')
        if initial_state or feature.acl or feature.kind == "acl":
            steps.run(DENY)
        steps.run(start.lines)
        steps.run(event.first)
        want = steps.observe(feature.observe) if feature.kind == "freed" else ""
        steps.source = datacenter.agent.source
        steps.run(feature.make)
        steps.source = steps.other.source = ""
        want = want or wait_for(lambda: stable_observation(steps, feature.observe), "a stable observation")
        due = ["" if feature.kind == "held" else feature.meanwhile]  # a holder stays alive, except in the "freed" row
        mistake = "coordctl kv delete --recurse test/" if feature.kind in ("keys", "held", "freed") else ""
        steps.commands |= {"meanwhile": lambda: steps.run(due.pop()), "mistake": lambda: steps.run(mistake)}
        refused = ""
        try:
            steps.run(event.lines)
        except RefusedError as error:
            refused = str(error)
            steps.run("\n".join(due))
        except AssertionError as error:  # a wait has timed out, which is not a refusal with a reason
            return "FAULT", f"the event did not finish: {error}"
        seen = final_difference(lambda: steps.where.observe(feature.observe), want, STEADY_S.get(feature.kind, 1))
        if initial_state and (
            failure := drill_failure(
                steps, procedures, refused, "" if event_name in _LEAVES_INITIAL_STATE else initial_state.check
            )
        ):
            return "FAULT", failure
        if documented := page(name, event_name, seen or refused):
            return "accepted", f"{seen or refused} ({documented})"
        if seen:
            return "FAULT", f"before: {want}; now: {seen}{refused and f'; refused: {refused}'}"
        return ("refused" if refused else "right"), refused


def select_pairs(features: list[str], events: list[str], part: str, old: str) -> list[tuple[str, str]]:
    """Return the given part of the pairs in which the event affects the feature's kind."""
    pairs = [
        (feature, event)
        for event in events
        for feature in features
        if FEATURES[feature].kind in EVENTS[event].kinds.split() and not EVENTS[event].is_drill_only
        if (old or not EVENTS[event].old) and (is_there("mounts") or not EVENTS[event].disk_mib)
    ]
    number, parts = map(int, part.split("/"))
    return pairs[number - 1 :: parts]


def drills(features: list[str], events: list[str], initial_states: list[str], old: str) -> list[tuple[str, str, str]]:
    """Return the feature, event and initial state of each drill. The default feature is a key."""
    return [
        (feature, event, initial_state)
        for initial_state in (INITIAL_STATES if "all" in initial_states else initial_states)
        for event in events or [*DRILLS, *INITIAL_STATES[initial_state].drills.split()]
        for feature in features or ["key"]
        if old or not INITIAL_STATES[initial_state].old
    ]


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.e2e.matrix", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--feature", action="append", choices=FEATURES, help="may be repeated; all if left out")
    parser.add_argument("--event", action="append", choices=EVENTS, help="likewise")
    parser.add_argument(
        "--initial", action="append", choices=[*INITIAL_STATES, "all"], help="run drills from these initial states"
    )
    parser.add_argument("--part", default="1/1", metavar="N/M", help="only these pairs")
    parser.add_argument("--jobs", type=int, default=3, help="pairs at a time")
    parser.add_argument("--old", default="", metavar="REVISION", help="the previous version, for `upgraded`")
    options = parser.parse_args()
    features, events = options.feature or list(FEATURES), options.event or list(EVENTS)
    fork_server.run("coordctl", ["--version"])  # starts the fork server before there are threads
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(options.jobs) as pool:
        old = unpack(Path(directory), options.old) if options.old else ""

        def run_and_report(pair: tuple[str, ...]) -> str:
            began = time.monotonic()
            try:
                verdict, text = run(pair[0], pair[1], old, INITIAL_STATES[pair[2]] if options.initial else None)
            except Exception as error:
                verdict, text = "not tried", f"{type(error).__name__}: {error}"
            summary = f"{' '.join(pair)}, {time.monotonic() - began:.0f} s: {' '.join(text.split())}"
            print(f"{verdict}: {summary}", flush=True)
            return verdict

        pairs: Sequence[tuple[str, ...]] = select_pairs(features, events, options.part, options.old)
        if options.initial:
            number, parts = map(int, options.part.split("/"))
            pairs = drills(options.feature, options.event, options.initial, options.old)[number - 1 :: parts]
        verdicts = dict(zip(pairs, pool.map(run_and_report, pairs), strict=True))
    if options.part == "1/1" and not options.initial:
        events = [event for event in events if not EVENTS[event].is_drill_only]
        print(f"| | {' | '.join(events)} |\n|---|{'---|' * len(events)}")
        for feature in features:
            print(f"| {feature} | {' | '.join(verdicts.get((feature, event), '-') for event in events)} |")
    return int(not {*verdicts.values()} <= {"right", "refused", "accepted"})


if __name__ == "__main__":
    sys.exit(main())
