"""Measure large fleets, services and states, and print a Markdown table."""

import argparse
import sys
import time
from dataclasses import replace

from coordd.errors import CoorddError
from tests.bench.scale import fleet_cases, progress_cases, service_cases, state_cases
from tests.bench.scale.report import HEADER, SHORT, Row, Sizes

CASES = {
    case.__name__.replace("_", "-"): case
    for case in (
        service_cases.flip,
        service_cases.deployment,
        service_cases.large_view,
        progress_cases.churn,
        state_cases.policies,
        state_cases.progress,
        state_cases.state,
        fleet_cases.token,
        fleet_cases.idle,
        fleet_cases.names,
        fleet_cases.scenarios,
    )
}


def parse_arguments() -> tuple[list[str], Sizes]:
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench.scale",
        description=__doc__,
        epilog="cases:\n" + "\n".join(f"  {name:12}{case.__doc__}" for name, case in CASES.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help="default: all")
    parser.add_argument("--short", action="store_true", help="tiny sizes, which only show that the cases run")
    parser.add_argument("--agents", type=int, help="the size of all fleets")
    parser.add_argument("--slowdown", type=float, help="divide the speed of a fleet's clocks by at least this")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - CASES.keys():
        parser.error(f"unknown case {min(unknown)!r}: expected {', '.join(CASES)}")
    sizes = SHORT if arguments.short else Sizes()
    if arguments.agents is not None:
        if not 15 <= arguments.agents <= 60_000:
            parser.error(f"invalid --agents {arguments.agents}: expected 15 to 60000")
        sizes = replace(sizes, idle_agents=arguments.agents, scenario_agents=arguments.agents)
    if arguments.slowdown is not None:
        if not 1 <= arguments.slowdown <= 20:
            parser.error(f"invalid --slowdown {arguments.slowdown}: expected 1 to 20")
        sizes = replace(sizes, slowdown=arguments.slowdown)
    return arguments.cases or list(CASES), sizes


def main() -> None:
    """Run the cases. A missed aim is only reported; a case that can't finish fails the command."""
    names, sizes = parse_arguments()
    failed = []
    print(HEADER)
    for name in names:
        started = time.monotonic()
        try:
            for row in CASES[name](sizes):
                print(row, flush=True)
        except (CoorddError, OSError, EOFError) as error:
            failed.append(name)
            print(Row(name, f"did not finish: {error!r}", met=False), flush=True)
        print(f"{name} took {time.monotonic() - started:.0f} s", file=sys.stderr)
    if failed:
        sys.exit(f"cases did not finish: {', '.join(failed)}")


if __name__ == "__main__":
    main()
