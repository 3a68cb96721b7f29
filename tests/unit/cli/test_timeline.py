"""`coordctl timeline --by`."""

import json

import pytest

from coordd.messages.acl import AclSetRole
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
