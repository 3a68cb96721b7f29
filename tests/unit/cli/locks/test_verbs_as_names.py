"""`coordctl lock status date` takes the lock `status` and runs `date`, which may be a mistake."""

import pytest

from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("line", ["lock status", "lock --ttl 1m unlock", "lock rm", "elect status", "elect list"])
def test_name_like_a_verb_warns_and_still_runs(cli: Cli, line: str) -> None:
    done = cli.run(*line.split(), "echo", "--", "ran")
    assert (done.returncode, done.stdout) == (0, "-- ran\n")
    assert f"warning: '{line.split()[-1]}' is not a subcommand" in done.stderr


@pytest.mark.parametrize("line", ["lock status --", "elect status --", "lock nightly"])
def test_separator_or_ordinary_name_does_not_warn(cli: Cli, line: str) -> None:
    assert "warning" not in cli(*line.split(), "true")
