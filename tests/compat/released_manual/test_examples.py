"""The examples of the last release's guides exit with the same code on this checkout as on the release.

An example that needs more than a cluster, such as the index of an earlier write, fails on both. The guides for
operators need hosts with systemd: `test_names.py` covers their commands, and the job `systemd` today's examples.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compat.released_manual import breaks, manual
from tests.support.released import unpack

pytestmark = [pytest.mark.processes, pytest.mark.extended, pytest.mark.needs("history", "mounts", "curl", "ip")]

GUIDES = "kv key-versions locks cron services watches backup access dns python recipes"
PAGES = ("README.md", *(f"docs/{name}.md" for name in GUIDES.split()))
COMMAND = re.compile(
    r"coordctl (-o json )?(kv|txn|lock|sql|members|maint|acl|resolve|backup (save|check|show|restore)"
    r"|services (register|deregister|list|maintenance))\b(?!.* /\w)"
)
"""The commands that need only a cluster, name no absolute path, and end by themselves."""
NOT_STANDALONE = (
    "pytest_plugins",
    "run_every(",
    "sys.argv",
    "Shards(",
    "Service(",
    "client.changes(",
    "signal.SIGTERM",
    "gevent",
)
"""Marks fragments, and programs that need peers or run until they are killed."""
FILES = {"app.yaml": "limit: 10\n", "report.sh": "#!/bin/sh\n"}


def _examples() -> dict[str, tuple[str, str]]:
    """Return the language and code of each example that can run, by a name for reports."""
    selected = {
        f"docs/curl.md: {code}": ("sh", code) for code in re.findall(r"\| `(curl .+?)` \|", manual.read("docs/curl.md"))
    }
    for page in PAGES:
        for number, (language, code) in enumerate(manual.examples(page), start=1):
            if COMMAND.match(code) if language == "sh" else not any(word in code for word in NOT_STANDALONE):
                selected[f"{page}, example {number}: {code.splitlines()[0]}"] = language, code
    return selected


def _run(examples: dict[str, tuple[str, str]], home: Path, python_path: str) -> dict[str, tuple[int, str]]:
    home.mkdir()
    for name, text in FILES.items():
        (home / name).write_text(text, encoding="utf-8")
        (home / name).chmod(0o755)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        [
            "unshare",
            "--net",
            "--pid",
            "--mount-proc",
            "--kill-child",
            sys.executable,
            "-P",
            Path(__file__).with_name("session.py"),
        ],
        input=json.dumps(list(examples.values())),
        env={"PATH": path, "HOME": str(home), "PYTHONPATH": python_path, "PYTHONUNBUFFERED": "1"},
        cwd=home,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return dict(zip(examples, json.loads(done.stdout), strict=True))


@pytest.mark.timeout(900)
def test_examples_exit_as_on_the_release(tmp_path: Path) -> None:
    examples = _examples()
    (tmp_path / "source").mkdir()
    old = _run(examples, tmp_path / "old", unpack(tmp_path / "source"))
    new = _run(examples, tmp_path / "new", "")
    failed = {name: output for name, (status, output) in old.items() if status}
    assert len(failed) < len(examples) / 3, failed
    different = {name: (old[name], new[name]) for name in examples if old[name][0] != new[name][0]}
    assert different.keys() == breaks.EXAMPLES.keys(), json.dumps(different, indent=2)
    print(f"{len(examples)} examples ran, of which these fail on the release too:", json.dumps(failed, indent=2))
