"""Check on real processes that each feature survives each event that happens to clusters.

    python -m tests.e2e.matrix                                         every pair, three at a time: an hour
    python -m tests.e2e.matrix --part 3/40                             a fortieth of them
    python -m tests.e2e.matrix --thing lease-freed --event imported    one pair
    python -m tests.e2e.matrix --event upgraded --old 61c3528b         from that version; skipped without one
    python -m tests.e2e.matrix --past all --old 44653a7d               the manual's procedures after each past
    python -m tests.e2e.matrix --past grown --event disk-replaced      one such drill

After the event, the user must see the same as before, or the command must have been refused with a
reason and without effect. Anything else is a failure, unless `accepted.py` names the page that
documents it. A drill must also end with one cluster that has its access control. The command exits with 1 if there is a failure.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tests.e2e.cluster import wait_for
from tests.e2e.matrix.accepted import page
from tests.e2e.matrix.events import ACL, EVENTS
from tests.e2e.matrix.features import THINGS
from tests.e2e.matrix.pasts import DRILLS, PASTS, Past
from tests.e2e.matrix.procedures import Procedures
from tests.e2e.matrix.sites import PATIENCE, Site
from tests.e2e.matrix.steps import RefusedError, Steps
from tests.support import fork_server
from tests.support.released import unpack
from tests.support.runner.needs import is_there

STEADY_S = {"held": 10.5, "host": 3.0}
"""What a living program holds must still be so after that: longer than its TTL. So must what an agent compares with the
catalog every two seconds."""
_ENDS_PAST = ("restored-elsewhere", "upgrade-rolled-back", "upgrade-finalized")


def differs(look: Callable[[], str], want: str, steady_s: float) -> str:
    """What the user sees in place of that, at last; "" if it comes within PATIENCE and stays."""
    until = time.monotonic() + PATIENCE
    while (seen := look()) != want:
        if time.monotonic() > until:
            return seen
        time.sleep(0.3)
    time.sleep(steady_s)
    return "" if (seen := look()) == want else f"right at first, then {seen}"


def settled(steps: Steps, lines: str) -> str:
    seen = steps.look(lines)
    time.sleep(1)
    return seen if steps.look(lines) == seen else ""


def drill_fault(steps: Steps, procedures: Procedures, refused: str, check: str) -> str:
    """Return what is wrong after a drill, or "". The manual's steps must not be refused."""
    try:
        if not refused:
            procedures.assert_one_protected_cluster()
            steps.run(check)
    except (RefusedError, AssertionError) as error:
        return str(error)
    return refused


def run(name: str, event_name: str, old: str, past: Past | None = None) -> tuple[str, str]:
    """The verdict, and what was seen."""
    thing, event, begin = THINGS[name], EVENTS[event_name], past or Past()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="seam-", ignore_cleanup_errors=True)))
        servers, source = max(event.servers, begin.servers), old if event.old or begin.old else ""
        site = Site(directory / "dc1", servers=servers, source=source, disk_mib=event.disk_mib, expect=begin.expect)
        steps = Steps(stack.enter_context(site), stack, {})
        procedures = Procedures(steps, event.servers, old)
        steps.words |= procedures.words
        steps.run('until serfHealth GET /v1/health/node/h1 \n until {} POST /v3/kv/range {"key": "b64:none"}')
        if past or thing.acl or thing.kind == "rights":
            steps.run(ACL.format("deny"))
        steps.run(begin.lines)
        steps.run(event.first)
        want = steps.look(thing.look) if thing.kind == "freed" else ""
        steps.source = site.agent.source
        steps.run(thing.make)
        steps.source = steps.other.source = ""
        want = want or wait_for(lambda: settled(steps, thing.look), "the same to be seen twice")
        due = ["" if thing.kind == "held" else thing.meanwhile]  # who holds it lives, unless it is to be freed
        mistake = "coordctl kv delete --recurse seam/" if thing.kind in ("keys", "held", "freed") else ""
        steps.words |= {"meanwhile": lambda: steps.run(due.pop()), "mistake": lambda: steps.run(mistake)}
        refused = ""
        try:
            steps.run(event.lines)
        except (RefusedError, AssertionError) as error:
            refused = str(error)
            steps.run("\n".join(due))
        seen = differs(lambda: steps.where.look(thing.look), want, STEADY_S.get(thing.kind, 1))
        if past and (fault := drill_fault(steps, procedures, refused, "" if event_name in _ENDS_PAST else past.check)):
            return "FAULT", fault
        if documented := page(name, event_name, seen or refused):
            return "accepted", f"{seen or refused} ({documented})"
        if seen:
            return "FAULT", f"before: {want}; now: {seen}{refused and f'; refused: {refused}'}"
        return ("refused" if refused else "right"), refused


def chosen(things: list[str], events: list[str], part: str, old: str) -> list[tuple[str, str]]:
    """The pairs that concern each other, or every so many-th of them."""
    pairs = [
        (thing, event)
        for event in events
        for thing in things
        if THINGS[thing].kind in EVENTS[event].kinds.split() and not EVENTS[event].is_drill_only
        if (old or not EVENTS[event].old) and (is_there("mounts") or not EVENTS[event].disk_mib)
    ]
    number, parts = map(int, part.split("/"))
    return pairs[number - 1 :: parts]


def drills(things: list[str], events: list[str], pasts: list[str], old: str) -> list[tuple[str, str, str]]:
    """Return thing, event and past of each drill. By default the thing is a key."""
    return [
        (thing, event, past)
        for past in (PASTS if "all" in pasts else pasts)
        for event in events or [*DRILLS, *PASTS[past].drills.split()]
        for thing in things or ["key"]
        if old or not PASTS[past].old
    ]


def main() -> int:
    options = argparse.ArgumentParser(
        prog="python -m tests.e2e.matrix", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("--thing", action="append", choices=THINGS, help="may be repeated; all if left out")
    options.add_argument("--event", action="append", choices=EVENTS, help="likewise")
    options.add_argument("--past", action="append", choices=[*PASTS, "all"], help="run drills after these pasts")
    options.add_argument("--part", default="1/1", metavar="N/M", help="only these pairs")
    options.add_argument("--jobs", type=int, default=3, help="pairs at a time")
    options.add_argument("--old", default="", metavar="REVISION", help="the version before, for `upgraded`")
    given = options.parse_args()
    things, events = given.thing or list(THINGS), given.event or list(EVENTS)
    fork_server.run("coordctl", ["--version"])  # begins the process that all others are forked from
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(given.jobs) as pool:
        old = unpack(Path(directory), given.old) if given.old else ""

        def one(pair: tuple[str, ...]) -> str:
            began = time.monotonic()
            try:
                verdict, text = run(pair[0], pair[1], old, PASTS[pair[2]] if given.past else None)
            except Exception as error:
                verdict, text = "not tried", f"{type(error).__name__}: {error}"
            told = f"{' '.join(pair)}, {time.monotonic() - began:.0f} s: {' '.join(text.split())}"
            print(f"{verdict}: {told}", flush=True)
            return verdict

        pairs: Sequence[tuple[str, ...]] = chosen(things, events, given.part, given.old)
        if given.past:
            number, parts = map(int, given.part.split("/"))
            pairs = drills(given.thing, given.event, given.past, given.old)[number - 1 :: parts]
        verdicts = dict(zip(pairs, pool.map(one, pairs), strict=True))
    if given.part == "1/1" and not given.past:
        events = [event for event in events if not EVENTS[event].is_drill_only]
        print(f"| | {' | '.join(events)} |\n|---|{'---|' * len(events)}")
        for thing in things:
            print(f"| {thing} | {' | '.join(verdicts.get((thing, event), '-') for event in events)} |")
    return int(not {*verdicts.values()} <= {"right", "refused", "accepted"})


if __name__ == "__main__":
    sys.exit(main())
