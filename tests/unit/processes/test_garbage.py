"""The collector frees cycles of every age, and traverses a large heap rarely."""

import subprocess
import sys

import pytest

from tests.unit.processes import garbage_scenarios


@pytest.mark.slow
@pytest.mark.parametrize("scenario", garbage_scenarios.SCENARIOS)
def test_collector(scenario: str) -> None:
    command = [sys.executable, garbage_scenarios.__file__, scenario]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
