"""Runs examples in order against a new `coordctl dev`, in the current directory, with the programs on the PATH.

It reads a JSON list of [language, code], and prints a list of [exit code, output]. The examples name hosts and ports
that no test has started, so run it in new network and process namespaces.
"""

import json
import os
import re
import shlex
import subprocess
import sys
import uuid
from pathlib import Path

_VARIABLES = {"INDEX": r"X-Consul-Index: (\d+)", "SESSION": r'^\{"ID":"(.+)"\}'}
"""The variables that the page on curl tells its reader to copy from earlier responses."""
_TIMEOUT_S = 120


def _start_cluster() -> None:
    """Start a cluster with access control, and export its addresses and its management token."""
    token = str(uuid.uuid4())
    command = ["coordctl", "dev", "--data-dir", "cluster", "--acl", "--initial-management", token]
    for line in subprocess.Popen(command, stdout=subprocess.PIPE, text=True).stdout:
        if line.split()[:1] == ["export"]:
            os.environ.update(word.split("=", 1) for word in shlex.split(line)[1:])
            break
    os.environ.update(COORD_TOKEN=token, COORD_TIMEOUT_S="60", API="http://127.0.0.1:8500/v1")
    Path(".curlrc").write_text(f'fail\nsilent\nshow-error\nheader = "X-Consul-Token: {token}"\n', encoding="utf-8")


def _run(language: str, code: str) -> tuple[int, str]:
    command = ["bash", "-c", code] if language == "sh" else [sys.executable, "-c", code]
    if "\ndef test_" in code:
        Path("test_example.py").write_text(code, encoding="utf-8")
        command = [sys.executable, "-m", "pytest", "-q", "-p", "coordd.testing.fixtures", "test_example.py"]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_TIMEOUT_S)
    for name, pattern in _VARIABLES.items():
        os.environ.update((name, value) for value in re.findall(pattern, done.stdout))
    return done.returncode, done.stdout + done.stderr


if __name__ == "__main__":
    examples = json.load(sys.stdin)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    _start_cluster()
    print(json.dumps([_run(*example) for example in examples]))
