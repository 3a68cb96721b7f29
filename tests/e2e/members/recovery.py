"""Runs `coordctl operator recover` on a stopped server."""

import re
import subprocess

from tests.e2e.manual.hosts import Host
from tests.support import fork_server
from tests.support.cluster import ServerProcess
from tests.support.waiting import TIMEOUT_S


def recover(server: ServerProcess, *arguments: str, typed: str = "") -> subprocess.CompletedProcess[str]:
    words = ["operator", "recover", "--config", str(server.config), *arguments]
    first = server.preload if isinstance(server, Host) else ""
    return fork_server.run("coordctl", words, stdin=typed.encode(), timeout=3 * TIMEOUT_S, first=first)


def survivor(server: ServerProcess) -> str:
    result = recover(server)
    match = re.search(r"^survivor +(\S+)$", result.stdout, re.MULTILINE)
    assert match, result
    return match[1]
