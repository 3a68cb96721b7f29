"""Run the scenario with each provider: `python -m tests.compat.logins [NAME …]`. It needs root.

After the installation, each run has a network namespace with only loopback. So no program can reach anything that the
run has not started, and the default port of `coordctl login` is free.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.compat.engines.hosts import ISOLATED
from tests.compat.logins import scenario
from tests.compat.logins.providers import PROVIDERS
from tests.support.packages import LEFT_OUT, LeftOutError


def run_isolated(name: str) -> int:
    try:
        programs = PROVIDERS[name].install()
    except LeftOutError as gone:
        print(gone)
        return LEFT_OUT
    environment = {key: value for key, value in os.environ.items() if not key.lower().endswith("_proxy")}
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, "-m", __package__, name, "--inside", programs, directory]
        status = subprocess.run([*ISOLATED, *command], env=environment, check=False).returncode
    print(f"== {name}: {'FAILED' if status else 'works'}", flush=True)
    return int(status != 0)


def main() -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(PROVIDERS))
    parser.add_argument("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.names) - PROVIDERS.keys():
        parser.error(f"unknown: {', '.join(sorted(unknown))}")
    if options.inside:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        scenario.run(PROVIDERS[options.names[0]], *options.inside)
        return 0
    statuses = {run_isolated(name) for name in options.names or PROVIDERS}
    return 1 if 1 in statuses else max(statuses)


if __name__ == "__main__":
    sys.exit(main())
