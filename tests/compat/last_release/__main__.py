"""Unpacks the last release, runs each part of its tests, and reports the differences."""

import argparse
import json
import shutil
import subprocess
import sys
from collections import Counter
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.compat.last_release.differences import EXPECTED
from tests.compat.last_release.names import find_losses, read_release
from tests.compat.last_release.parts import PARTS, Part
from tests.compat.last_release.verdict import Outcome, find_problems, matches
from tests.support import fork_server
from tests.support.released import LAST_RELEASE, is_in_history, unpack
from tests.support.runner.installed_copy import SOURCES, find_difference

PLUGIN = "last_release_plugin"


def run_part(part: Part, revision: str, release: Path, options: list[str]) -> tuple[int, list[Outcome]]:
    """Unpack the release into an empty directory, run the part, and return pytest's exit code and the outcomes."""
    sources = unpack(release, revision).split(":")
    if part.imports_old_source:
        options = [*options, "-o", f"pythonpath=. {' '.join(sources)}"]  # unlike PYTHONPATH, children don't inherit it
    else:
        for source in sources:
            shutil.rmtree(source)
    file = release / "outcomes.json"
    file.write_text("{}", encoding="utf-8")
    settings = part._asdict() | {
        "packages": {package: import_module(package).__file__ for package in SOURCES},
        "fork_server": fork_server.__file__,
        "outcomes": str(file),
    }
    (release / "last_release.json").write_text(json.dumps(settings), encoding="utf-8")
    shutil.copy(Path(__file__).with_name("plugin.py"), release / f"{PLUGIN}.py")
    paths = [pattern.partition("::")[0] for pattern in part.tests]
    command = [sys.executable, "-m", "pytest", "-q", "-p", PLUGIN, "--continue-on-collection-errors", *paths, *options]
    status = subprocess.run(command, cwd=release).returncode
    return status, [Outcome(*row) for row in json.loads(file.read_text(encoding="utf-8")).items()]


def compare_names(revision: str) -> list[str]:
    """Return the release's names and signatures that this checkout has lost."""
    with TemporaryDirectory(prefix="coordd-release-") as directory:
        released = read_release(unpack(Path(directory).resolve(), revision))
    print(f"== {len(released)} names of {revision}", flush=True)
    return list(find_losses(released)) if released else ["the release has no names"]


def report(problems: list[str]) -> int:
    print("\n".join(f"error: {problem}" for problem in problems) or "no unexpected difference")
    return 1 if problems else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog="pytest gets all other options.", allow_abbrev=False)
    parser.add_argument("--part", choices=["names", *PARTS], help="run only this part")
    parser.add_argument("--jobs", type=int, default=0, help="the number of pytest-xdist's workers")
    parser.add_argument("--release", default=LAST_RELEASE, help="a commit to use in place of the last release")
    arguments, options = parser.parse_known_args()
    if difference := find_difference():
        parser.error(difference)
    if not is_in_history(arguments.release):
        parser.error(f"the commit {arguments.release} is not in the repository's history")
    if arguments.part == "names":
        return report(compare_names(arguments.release))
    outcomes, problems = [], [] if arguments.part else compare_names(arguments.release)
    for name in [arguments.part] if arguments.part else PARTS:
        print(f"== {name} of {arguments.release}", flush=True)
        with TemporaryDirectory(prefix="coordd-release-") as directory:
            workers = ["-n", str(arguments.jobs), "--dist", "loadgroup"] if arguments.jobs else []
            status, own = run_part(PARTS[name], arguments.release, Path(directory).resolve(), workers + options)
        outcomes += own
        is_explained = status == pytest.ExitCode.TESTS_FAILED and any(result != "passed" for _, result in own)
        if status not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED) and not is_explained:
            problems.append(f"pytest exited with {status} in the part {name}")
        for pattern in () if options else PARTS[name].tests:
            if not any(matches(f"{pattern}*", test) for test, _ in own):
                problems.append(f"no test matches {pattern}; update parts.py")
    problems += find_problems(outcomes, EXPECTED, is_complete=not (arguments.part or options))
    counts = Counter(result for _, result in outcomes)
    print(f"== {counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped")
    return report(problems)


if __name__ == "__main__":
    sys.exit(main())
