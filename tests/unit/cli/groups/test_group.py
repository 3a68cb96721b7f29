"""Argument validation of `coordctl group`, against a cluster without groups."""

import pytest

from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ("add metrics --prefix a/ --prefix a/b", 1, "overlap"),
        ("add metrics --prefix=", 2, "--prefix is empty"),
        ("add metrics --leader s9", 3, "no voter is named s9"),
        ("move app/ --to metrics", 3, "there is no group metrics"),
        ("merge metrics", 3, "there is no group metrics"),
        ("remove metrics", 3, "there is no group metrics"),
        ("remove metrics --lose-keys", 3, "there is no group metrics"),
        ("list", 0, ""),
    ],
)
def test_invalid_group_commands_are_refused(cli: Cli, arguments: str, status: int, message: str) -> None:
    done = cli.run("group", *arguments.split())
    assert (done.returncode, message in done.stderr) == (status, True), done.stderr
