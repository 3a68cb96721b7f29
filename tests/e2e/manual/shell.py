"""Runs a bash script in which the test itself executes `coordd`, `coordctl` and `systemctl`.

These are shell functions that send their arguments and variables over a socket. They don't read standard input, and
only one may run at a time.
"""

import os
import socket
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.waiting import TIMEOUT_S

Result = subprocess.CompletedProcess[str]
Execute = Callable[[list[str], dict[str, str]], Result]

_PRELUDE = """
_call() {
    printf '%s\\0' "$@" > "$_files/arguments"; env -0 > "$_files/variables"
    echo >&$_socket; read -r _status <&$_socket
    cat "$_files/stdout"; cat "$_files/stderr" >&2
    return $_status
}
coordd() { _call coordd "$@"; }
coordctl() { _call coordctl "$@"; }
systemctl() { _call systemctl "$@"; }
trap 'env -0 > "$_files/variables"' EXIT
set -e -o pipefail
"""


def run_script(
    script: str, directory: Path, environment: Mapping[str, str], execute: Execute
) -> tuple[Result, dict[str, str]]:
    """Run a script until its first error. Return the result, with both streams as `stdout`, and the final variables."""
    ours, theirs = socket.socketpair()
    ours.settimeout(2 * TIMEOUT_S)
    with ours, theirs, TemporaryDirectory() as name, Path(name, "output").open("wb") as output:
        files = Path(name)
        command = ["bash", "-c", f"_files={files} _socket={theirs.fileno()}{_PRELUDE}{script}"]
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        with subprocess.Popen(command, cwd=directory, env=environment, pass_fds=[theirs.fileno()], **streams) as bash:
            theirs.close()
            try:
                while ours.recv(1):
                    result = execute(_strings(files / "arguments"), _variables(files))
                    (files / "stdout").write_bytes(os.fsencode(result.stdout))
                    (files / "stderr").write_bytes(os.fsencode(result.stderr))
                    ours.sendall(b"%d\n" % result.returncode)
                status = bash.wait(TIMEOUT_S)
            finally:
                bash.kill()
        return Result(script, status, (files / "output").read_text(), ""), _variables(files)


def _strings(file: Path) -> list[str]:
    return file.read_text().split("\0")[:-1]


def _variables(files: Path) -> dict[str, str]:
    return dict(entry.split("=", 1) for entry in _strings(files / "variables"))
