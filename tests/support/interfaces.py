"""Runs Python code in a network namespace with real interfaces and routes. This needs root and `ip`."""

import subprocess
import sys
from collections.abc import Sequence

from tests.support.waiting import TIMEOUT_S


def run_in_network(code: str, interfaces: Sequence[str], commands: str) -> str:
    """Return the output of `code`. Each interface is a veth with the peer `peer-NAME`, and both are up.

    `commands` are arguments of `ip`, separated by semicolons or newlines.
    """
    lines = ["link set lo up"]
    for name in interfaces:
        lines += [f"link add {name} type veth peer name peer-{name}", f"link set {name} up", f"link set peer-{name} up"]
    done = subprocess.run(
        ["unshare", "--net", "sh", "-c", 'ip -batch - && exec "$@"', "sh", sys.executable, "-c", code],
        input="\n".join([*lines, *commands.split(";")]) + "\n",
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
