"""Fuzz the parsers with atheris, and print each finding with the command that reproduces it.

    pip install --target build/atheris atheris
    PYTHONPATH=build/atheris python -m tests.fuzz hcl dns-query --seconds 60 --jobs 2

A later run continues from the corpus in `--directory`. Add each finding to `findings.py`.
"""

import argparse
import importlib.util
import re
import secrets
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.fuzz.engine import MAX_CPU_S, MAX_MEMORY_BYTES
from tests.fuzz.target import cpu_cap
from tests.fuzz.targets import TARGETS
from tests.support.costs import memory_cap

_SHOWN = 300


def fuzz(name: str, seconds: int, seed: int, directory: Path) -> bool:
    """Run one target, print its result, and return whether it passed."""
    directory.mkdir(parents=True, exist_ok=True)
    for earlier in directory.glob("f*-*"):
        earlier.unlink()
    command = [sys.executable, "-m", "tests.fuzz.engine", name, str(seconds), str(seed), str(directory)]
    with (directory / "log").open("w+", errors="replace") as log:
        status = subprocess.run(command, stdout=log, stderr=log, check=False).returncode
        log.seek(0)
        output = log.read()
    inputs = [path for path in sorted(directory.glob("f*-*")) if not path.suffix]
    done = re.search(r"#(\d+)\s+DONE\s+cov: (\d+)", output)
    summary = f"{int(done[1]):,} inputs, {int(done[2]):,} edges" if done else f"exit status {status}\n{output[-3000:]}"
    lines = [f"{name}: {summary}, {len(inputs)} findings"]
    for path in inputs:
        data, trace = path.read_bytes(), path.with_suffix(".txt")
        lines += [line[:_SHOWN] for line in trace.read_text().splitlines()] if trace.exists() else []
        lines.append(f"input of {len(data):,} bytes: {data[:_SHOWN]!r}")
        lines.append(f"to reproduce: python -m tests.fuzz {name} --replay {shlex.quote(str(path))}\n")
    print("\n".join(lines), flush=True)
    return done is not None and status == 0 and not inputs


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"default: all of {', '.join(TARGETS)}")
    parser.add_argument("--seconds", type=int, default=60, help="for each target")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--seed", type=int, default=1 + secrets.randbelow(1_000_000))
    parser.add_argument("--directory", type=Path, default=Path("build/fuzz"))
    parser.add_argument("--replay", type=Path, metavar="FILE", help="check only this input, without atheris")
    options = parser.parse_args()
    if unknown := sorted({*options.targets} - TARGETS.keys()):
        parser.error(f"unknown target {unknown[0]}: expected one of {', '.join(TARGETS)}")
    if options.seconds < 1:
        parser.error("--seconds must be at least 1")
    names = list(dict.fromkeys(options.targets or TARGETS))
    if options.replay:
        for name in names:
            with memory_cap(MAX_MEMORY_BYTES), cpu_cap(MAX_CPU_S):
                print(name, "accepts it" if TARGETS[name].check(options.replay.read_bytes()) else "refuses it")
        return 0
    if importlib.util.find_spec("atheris") is None:
        parser.error("atheris is not installed: see --help")
    print(f"seed {options.seed}", flush=True)
    with ThreadPoolExecutor(options.jobs) as pool:
        passed = list(pool.map(lambda name: fuzz(name, options.seconds, options.seed, options.directory / name), names))
    return int(not all(passed))


if __name__ == "__main__":
    raise SystemExit(main())
