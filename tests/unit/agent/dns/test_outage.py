"""The resolvers of docs/dns.md recover from a long outage of the agent."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.mounts import OWN_MOUNTS
from tests.support.runner.needs import RESOLVED

pytestmark = [pytest.mark.processes, pytest.mark.extended]


@pytest.mark.timeout(600)
@pytest.mark.needs("root", "mounts", "ip", "systemd-resolved", "dnsmasq", "unbound", "coredns")
def test_resolvers_recover_from_an_outage_of_the_agent(tmp_path: Path) -> None:
    resolved = next(filter(os.path.exists, RESOLVED))
    command = [*OWN_MOUNTS, "--net", sys.executable, "-m", "tests.unit.agent.dns.outage", resolved, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=540, check=False)
    assert done.returncode == 0, done.stderr
    seen = json.loads((tmp_path / "seconds.json").read_text())
    assert set(seen["during"].values()) == {None}
    assert [program for program, seconds in seen["after"].items() if seconds is None] == []
