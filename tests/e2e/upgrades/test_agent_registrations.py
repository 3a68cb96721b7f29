"""The agent reads its saved registrations after an earlier release has rewritten them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from coordd.messages.command import ServiceDefinition
from coordd_agent.services.registrations import (
    NO_REGISTRATIONS,
    Restart,
    from_bytes,
    register,
    remove_service,
    set_maintenance,
    to_bytes,
)
from coordd_agent.services.restarts import with_restart
from tests.support.released import LAST_RELEASE, unpack

pytestmark = pytest.mark.needs("history")

REWRITE = """
import sys
from coordd_agent.services.registrations import from_bytes, to_bytes
sys.stdout.buffer.write(to_bytes(from_bytes(sys.stdin.buffer.read())))
"""


@pytest.mark.parametrize("release", ["0.9.0", LAST_RELEASE])
def test_restarts_and_maintenance_survive_a_rollback_and_an_upgrade(tmp_path: Path, release: str) -> None:
    known = NO_REGISTRATIONS
    for name in ("drained", "maintained", "absent"):
        known = register(known, ServiceDefinition(name, name))
        known = with_restart(known, Restart(name, name, name, "run", "running"))
    known = remove_service(set_maintenance(known, "maintained", "new disks"), "absent")

    env = os.environ | {"PYTHONPATH": unpack(tmp_path, release)}
    command = [sys.executable, "-c", REWRITE]
    rewritten = subprocess.run(command, input=to_bytes(known), env=env, check=True, capture_output=True).stdout

    assert (b'"drained":"' in rewritten) == (release == "0.9.0"), "0.9 also saves each drain as maintenance"
    assert from_bytes(rewritten) == known
