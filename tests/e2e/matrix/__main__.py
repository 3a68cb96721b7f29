"""Check on real processes that each feature survives each event that happens to clusters.

    python -m tests.e2e.matrix                                           all pairs
    python -m tests.e2e.matrix --part 1/2                                half of the clusters
    python -m tests.e2e.matrix --feature lease-freed --event imported    one pair, alone in its cluster
    python -m tests.e2e.matrix --event upgraded --old 8c27bff5           from that version
    python -m tests.e2e.matrix --initial all                             all drills from each initial state
    python -m tests.e2e.matrix --initial grown --event disk-replaced     one drill

After the event, the user must observe the same as before. Any difference and any refusal is a failure, unless
`accepted.py` names the page that documents it. A drill must also end with a single cluster that still has its ACLs.
The command exits with 1 if there is a failure.
"""

import argparse
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.e2e.matrix.events import EVENTS
from tests.e2e.matrix.features import FEATURES
from tests.e2e.matrix.initial_states import INITIAL_STATES
from tests.e2e.matrix.plan import Trial, plan_drills, plan_matrix
from tests.e2e.matrix.trial import run_trial
from tests.e2e.matrix.verdicts import Verdict, fault
from tests.support import fork_server
from tests.support.part import add_option, part_of
from tests.support.released import LAST_RELEASE, unpack
from tests.support.runner.needs import is_there


def run_and_report(trial: Trial, sources: dict[str, str], old: str) -> list[Verdict]:
    began = time.monotonic()
    try:
        verdicts = run_trial(trial, sources.get(old_version(trial, old), ""))
    except Exception as error:
        notes = " ".join(getattr(error, "__notes__", ()))
        verdicts = [fault(f"{type(error).__name__}: {error} {notes}")] * len(trial.features)
    where = f"{trial.event} {trial.initial_state}".strip()
    lines = [
        f"{verdict.word}: {feature} {where}, {time.monotonic() - began:.0f} s: {' '.join(verdict.text.split())}\n"
        for feature, verdict in zip(trial.features, verdicts, strict=True)
    ]
    print("".join(lines), end="", flush=True)
    return verdicts


def old_version(trial: Trial, chosen: str) -> str:
    """Return the revision with which the trial begins, or "" for this version."""
    is_old = EVENTS[trial.event].old or (trial.initial_state and INITIAL_STATES[trial.initial_state].old)
    return (chosen or LAST_RELEASE) if is_old else ""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.e2e.matrix", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--feature", action="append", choices=FEATURES, help="may be repeated; all if left out")
    parser.add_argument("--event", action="append", choices=EVENTS, help="likewise")
    parser.add_argument(
        "--initial", action="append", choices=[*INITIAL_STATES, "all"], help="run drills from these initial states"
    )
    add_option(parser)
    parser.add_argument("--jobs", type=int, default=3, help="clusters at a time")
    parser.add_argument(
        "--old", default="", metavar="REVISION", help="the version to upgrade from; a release if left out"
    )
    options = parser.parse_args()
    plan = partial(plan_drills, options.initial) if options.initial else plan_matrix
    trials = part_of(plan(options.feature, options.event), options.part)
    if not trials:
        parser.error("none of these events affects these features")
    if any(EVENTS[trial.event].disk_mib for trial in trials) and not is_there("mounts"):
        parser.error("a full disk needs root; select other events with --event")
    fork_server.run("coordctl", ["--version"])  # starts the fork server before there are threads
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(options.jobs) as pool:
        revisions = {old_version(trial, options.old) for trial in trials} - {""}
        sources = {revision: unpack(Path(tempfile.mkdtemp(dir=directory)), revision) for revision in revisions}
        results = list(pool.map(partial(run_and_report, sources=sources, old=options.old), trials))
    counts = Counter(verdict.word for verdicts in results for verdict in verdicts)
    print(f"{len(trials)} clusters: {', '.join(f'{count} {word}' for word, count in counts.most_common())}")
    failed = [trial for trial, verdicts in zip(trials, results, strict=True) if any(each.is_fault for each in verdicts)]
    for trial in failed:
        words = [f"--event {trial.event}", *(f"--feature {feature}" for feature in trial.features)]
        words += [
            f"--{name} {value}" for name, value in (("initial", trial.initial_state), ("old", options.old)) if value
        ]
        print(f"to repeat: {parser.prog} {' '.join(words)}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
