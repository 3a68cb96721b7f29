"""A team's token releases the team's locks, and explains its own permissions."""

import json
from pathlib import Path

import pytest

from coordd.access.builtin import NAMED
from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetPolicy, AclSetToken, Grants
from coordd.messages.command import AclBootstrap, Command, CreateSession, KvPut, Register
from coordd.messages.lock import AcquireLocks, WantedLock
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

NOT_FOUND, DENIED = 3, 4
RULES = {"key_prefix": {"shop/": "write"}, "lock_prefix": {"shop/": "write"}, "session": {"@own": "write"}}
SHARED = (WantedLock("shop/x", shared=True),)


@pytest.fixture
def shop(cli: Cli, server: SmallCluster, tmp_path: Path) -> Cli:
    for command in (
        Register("n1", "192.0.2.1"),
        *(CreateSession(name, "n1", node_checks=(), owner="colleague-id") for name in ("a", "b")),
        AclSetPolicy("team-shop", "team-shop", json.dumps(RULES)),
        AclSetToken("shop-id", hash_of("shop"), description="shop-ci", grants=Grants(("team-shop",)), method=NAMED),
        AclSetToken("colleague-id", hash_of("colleague"), description="colleague", method=NAMED),
        AclBootstrap("root", hash_of("root")),
    ):
        server.seed(command)
    (tmp_path / "token").write_text("shop")
    return Cli(cli.environment, [*cli.options, "--token-file", str(tmp_path / "token")])


@pytest.mark.parametrize(
    ("commands", "options"),
    [
        ([AcquireLocks("a", (WantedLock("shop/x"),))], []),
        ([AcquireLocks("a", SHARED), AcquireLocks("b", SHARED)], []),
        ([KvPut("shop/x/.lock", b"", acquire="a")], []),
        ([KvPut("shop/x", b"", acquire="a")], []),
        ([KvPut("shop/x", b"", acquire="a")], ["--key"]),
    ],
    ids=["exclusive", "shared", "consul-lock", "consul-key", "option-key"],
)
def test_team_releases_its_lock(shop: Cli, server: SmallCluster, commands: list[Command], options: list[str]) -> None:
    for command in commands:
        server.seed(command)
    release = "lock", "release", "shop/x", "--reason", "it hangs", *options
    assert shop(*release) == "lock shop/x was taken from its holder\n"
    assert "nobody holds" in shop(*release, status=NOT_FOUND)


@pytest.mark.parametrize(
    "arguments", ["pay/held", "pay/free", "pay/key --key", "pay/held --token 1", "shop/x --end-delay"]
)
def test_release_beyond_the_team_is_denied(shop: Cli, server: SmallCluster, arguments: str) -> None:
    server.seed(AcquireLocks("a", (WantedLock("pay/held"),)))
    server.seed(KvPut("pay/key", b"", acquire="b"))
    assert "lacks permission" in shop("lock", "release", *arguments.split(), "--reason", "test", status=DENIED)


@pytest.mark.parametrize("token", ["shop-ci", "shop-id"])
@pytest.mark.parametrize(
    ("question", "status"),
    [("key:shop/a write", 0), ("key:pay/a read", DENIED), ("session:n1 write", DENIED), ("operator read", DENIED)],
)
def test_why_explains_the_own_token_as_it_does_to_an_administrator(
    shop: Cli, tmp_path: Path, token: str, question: str, status: int
) -> None:
    why = "acl", "why", token, *question.split()
    own = shop(*why, status=status)
    assert "permission denied" not in own
    (tmp_path / "token").write_text("root")
    assert own == shop(*why, status=status)


@pytest.mark.parametrize("token", ["colleague", "colleague-id", "anonymous", "missing"])
def test_why_of_another_token_needs_acl_read(shop: Cli, token: str) -> None:
    assert "acl:read" in shop("acl", "why", token, "key:shop/a", "write", status=DENIED)


@pytest.mark.usefixtures("shop")
def test_why_explains_the_anonymous_token_to_a_caller_without_a_token(cli: Cli) -> None:
    assert "the default is deny" in cli("acl", "why", "anonymous", "key:shop/a", "read", status=DENIED)
