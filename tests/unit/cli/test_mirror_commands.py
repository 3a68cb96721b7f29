"""Commands that would stop a mirror, lose writes to it, or affect all keys are refused before any write."""

import shlex

import pytest

from coordd.messages.client import Error, Write
from coordd.messages.datacenter import DatacenterInfo, Datacenters, DatacentersRequest, JoinDatacenter, ServerElsewhere
from coordd.messages.groups import AddGroup
from coordd.messages.mirror import FollowKeys, PromoteKeys, YieldKeys
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes


@pytest.fixture(autouse=True)
def joined(server: SmallCluster) -> None:
    server.seed(JoinDatacenter("dc2", "id-of-dc2", (ServerElsewhere("127.0.0.1:1", "k" * 40),), "test"))


def refusal(cli: Cli, server: SmallCluster, line: str, status: int) -> str:
    output = cli(*shlex.split(line), status=status)
    assert not any(isinstance(body, Write) for body in server.seen)
    return output


def test_former_source_needs_force_to_unfollow(cli: Cli, server: SmallCluster) -> None:
    server.seed(YieldKeys("app/", "dc2", 1, "id-of-dc2", "lineage"))
    assert "in dc2 first" in refusal(cli, server, "kv unfollow app/", 1)
    assert cli("kv", "unfollow", "app/", "--force") == "app/ is no longer mirrored\n"
    cli("kv", "put", "app/a", "1")


@pytest.mark.parametrize("is_promoted", [False, True])
def test_plain_or_promoted_mirror_is_unfollowed(cli: Cli, server: SmallCluster, is_promoted: bool) -> None:
    server.seed(FollowKeys("app/", "dc2"))
    if is_promoted:
        server.seed(PromoteKeys("app/", incomplete=True))
    assert cli("kv", "unfollow", "app/") == "app/ is no longer mirrored\n"


@pytest.mark.parametrize("line", ["kv follow '' --from dc2", "kv follow / --from dc2 --delete-missing"])
def test_mirror_of_all_keys_needs_yes(cli: Cli, server: SmallCluster, line: str) -> None:
    assert "add --yes" in refusal(cli, server, line, 2)
    server.errors[FollowKeys] = Error("conflict", "the mirror would start")
    assert "would start" in cli(*shlex.split(line), "--yes", status=1)


@pytest.mark.parametrize(
    "line",
    [
        "datacenter leave ''",
        "kv unfollow ''",
        "kv promote '' --incomplete",
        "kv follow other/ --from ''",
        "group add ''",
        "group merge ''",
        "group remove '' --lose-keys",
        "group move other/ --to ''",
    ],
)
def test_empty_name_changes_nothing(cli: Cli, server: SmallCluster, line: str) -> None:
    def state() -> list[str]:
        return [cli("kv", "mirrors"), cli("group", "list"), cli("datacenter", "list")]

    server.seed(FollowKeys("app/", "dc2"))
    before = state()
    assert cli.run(*shlex.split(line)).returncode
    assert state() == before


def test_group_is_not_added_for_keys_that_may_be_mirrored(cli: Cli, server: SmallCluster) -> None:
    server.replies[DatacentersRequest] = Datacenters("test", "c1", (DatacenterInfo("dc2", "id-of-dc2", up=False),))
    server.errors[AddGroup] = Error("conflict", "the group would be added")
    assert "dc2 may mirror app/" in refusal(cli, server, "group add metrics --prefix app/", 1)
    for options in ([], ["--prefix", "app/", "--force"]):
        assert "would be added" in cli("group", "add", "metrics", *options, status=1)
