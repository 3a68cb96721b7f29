"""`coordctl timeline --by`."""

import json

import pytest

from coordd.messages.acl import AclSetRole
from coordd.messages.timeline import Timeline
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli


def test_by_selects_the_rows_of_one_author(cli: Cli, server: SmallCluster) -> None:
    server.seed(AclSetRole("r", "seeded"))
    cli.stdout("acl", "policy", "write", "shop", 'key_prefix "shop/" { policy = "read" }')
    (row,) = json.loads(cli.stdout("timeline", "--by", "anonymous", "--output", "json"))
    assert (row["kind"], row["name"], row["by"], row["accessor"]) == ("policy", "shop", "anonymous", "anonymous")
    assert cli.stdout("timeline").splitlines()[1].split()[1:] == ["policy", "shop", "created", "anonymous"]


@pytest.mark.parametrize("arguments", [("",), ("ci", "--lock", "job"), ("ci", "--key", "")])
def test_by_that_cannot_apply_is_a_usage_error(cli: Cli, arguments: tuple[str, ...]) -> None:
    assert cli.run("timeline", "--by", *arguments).returncode == 2


def test_by_fails_if_an_older_peer_ignores_it(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.state.events.timeline.Timeline", lambda *fields: Timeline(*fields[:3]))
    result = cli.run("timeline", "--by", "ci")
    assert (bool(result.returncode), result.stdout) == (True, "")
    assert "needs feature level 18" in result.stderr
