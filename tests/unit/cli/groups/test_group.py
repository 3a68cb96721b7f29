"""`coordctl group` against a small cluster that has no groups: what is refused before anything is done."""

import pytest

from tests.unit.cli.small_cluster import SmallCluster, coordctl


@pytest.mark.parametrize(
    ("arguments", "status", "told"),
    [
        ("add metrics --prefix a/ --prefix a/b", 1, "overlap"),
        ("add metrics --prefix=", 1, "not all keys"),
        ("add metrics --leader s9", 3, "no voter is named s9"),
        ("move app/ --to metrics", 3, "there is no group metrics"),
        ("merge metrics", 3, "there is no group metrics"),
        ("remove metrics", 3, "there is no group metrics"),
        ("remove metrics --lose-keys", 3, "there is no group metrics"),
        ("list", 0, ""),
    ],
)
def test_what_makes_no_sense_changes_nothing(
    server: SmallCluster, environment: dict[str, str], arguments: str, status: int, told: str
) -> None:
    done = coordctl(*server.option, "group", *arguments.split(), environment=environment)
    assert (done.returncode, told in done.stderr) == (status, True), done.stderr
