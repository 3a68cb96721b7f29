"""`coordctl kv quota`."""

import json

from coordd.messages.command import KvPut
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli


def test_quota_is_set_enforced_and_removed(cli: Cli, server: SmallCluster) -> None:
    for key in ("shop/1", "shop/2"):
        server.seed(KvPut(key, bytes(1 << 19)))
    cli("kv", "quota", "set", "shop/", "--max-mib", "1")
    assert cli.stdout("kv", "quota", "list") == "PREFIX  USED     LIMIT\nshop/   1.0 MiB  1 MiB\n"
    assert json.loads(cli.stdout("-o", "json", "kv", "quota", "list")) == [
        {"prefix": "shop/", "max_bytes": 1 << 20, "used_bytes": (1 << 20) + 2 * 146, "is_counting": False}
    ]
    assert "quota exceeded: 'shop/'" in cli("kv", "put", "shop/3", "1", status=1)
    cli("kv", "quota", "remove", "shop/")
    cli("kv", "put", "shop/3", "1")
    assert "has no quota" in cli("kv", "quota", "remove", "shop/", status=3)


def test_doubtful_leading_slash_is_refused(cli: Cli, server: SmallCluster) -> None:
    server.seed(KvPut("shop/1", b""))
    assert "leading slash" in cli.run("kv", "quota", "set", "/shop/", "--max-mib", "1").stderr
    cli("kv", "quota", "set", "/shop/", "--max-mib", "1", "--keep-slash")
