"""`coordctl session destroy` does not free a lock whose holder may still be working."""

import json
from pathlib import Path

import pytest

from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetPolicy, AclSetToken, Grants
from coordd.messages.command import AclBootstrap, Command, CreateSession, KvPut, Register
from coordd.messages.lock import AcquireLocks, ForceLockRelease, LockAcquire, WantedLock
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

SHARED = (WantedLock("job", shared=True),)


@pytest.fixture(autouse=True)
def two_sessions(server: SmallCluster) -> None:
    server.seed(Register("n1", "192.0.2.1"))
    for name in ("mine", "other"):
        server.seed(CreateSession(name, "n1", node_checks=()))


def sessions(cli: Cli) -> set[str]:
    return {row["id"] for row in json.loads(cli.stdout("session", "list", "-o", "json"))}


def with_token(cli: Cli, server: SmallCluster, directory: Path, *readable: str) -> Cli:
    """Enable access control. The token may destroy the sessions of n1, and read these resources."""
    rules = {"session": {"n1": "write"}} | {f"{resource}_prefix": {"": "read"} for resource in readable}
    server.seed(AclSetPolicy("p", "p", json.dumps(rules)))
    server.seed(AclSetToken("t", hash_of("secret"), grants=Grants(("p",))))
    server.seed(AclBootstrap("root", hash_of("root")))
    (directory / "token").write_text("secret")
    return Cli(cli.environment, [*cli.options, "--token-file", str(directory / "token")])


@pytest.mark.parametrize(
    ("commands", "advice"),
    [
        ([LockAcquire("job", "mine")], "lock release job --token "),
        ([KvPut("job/.lock", b"", acquire="mine")], "lock release job --token "),
        ([KvPut("app/leader", b"", acquire="mine")], "lock release app/leader --key "),
    ],
    ids=["lock-acquire", "consul-lock", "consul-key"],
)
def test_session_of_a_holder_needs_force(cli: Cli, server: SmallCluster, commands: list[Command], advice: str) -> None:
    for command in commands:
        server.seed(command)
    assert advice in cli("session", "destroy", "mine", status=1)
    assert sessions(cli) == {"mine", "other"}
    assert cli("session", "destroy", "mine", "--force") == "session mine has ended\n"
    assert sessions(cli) == {"other"}


def test_several_sessions_are_destroyed_at_once(cli: Cli) -> None:
    assert cli("session", "destroy", "mine", "other") == "session mine has ended\nsession other has ended\n"
    assert sessions(cli) == set()


def test_list_shows_the_creator_last(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    restricted = with_token(cli, server, tmp_path)
    server.seed(AclSetToken("job-id", hash_of("job"), description="nightly job"))
    server.seed(CreateSession("leaked", "n1", node_checks=(), owner="job-id"))
    assert restricted.stdout("session", "list").splitlines()[1].endswith(" job-id")
    (tmp_path / "token").write_text("root")
    heading, leaked, *_ = restricted.stdout("session", "list").splitlines()
    assert (heading.split()[-1].lower(), leaked.split()[-2:]) == ("creator", ["nightly", "job"])
    rows = json.loads(restricted.stdout("session", "list", "-o", "json"))
    assert [row["creator"] for row in rows] == ["job-id", "", ""]


def test_advised_release_spares_the_other_holders(cli: Cli, server: SmallCluster) -> None:
    for name in ("other", "mine"):
        server.seed(AcquireLocks(name, SHARED))
    server.seed(KvPut("leader", b"", acquire="mine"))
    cli(*cli("session", "destroy", "mine", status=1).split("`")[1].split()[1:])
    holders = json.loads(cli.stdout("lock", "info", "job", "-o", "json"))["holders"]
    assert [holder["session"] for holder in holders] == ["other"]


@pytest.mark.parametrize(
    "commands",
    [
        [LockAcquire("job", "other"), LockAcquire("job", "mine", wait_ms=3_600_000)],
        [AcquireLocks("mine", (WantedLock("job"),)), ForceLockRelease("job", "repair")],
    ],
    ids=["waiter", "released"],
)
def test_session_without_locks_is_destroyed(cli: Cli, server: SmallCluster, commands: list[Command]) -> None:
    for command in commands:
        server.seed(command)
    assert cli("session", "destroy", "mine") == "session mine has ended\n"


@pytest.mark.parametrize("readable", ["", "lock session", "key session"])
def test_restricted_token_needs_no_force_for_an_empty_session(
    cli: Cli, server: SmallCluster, tmp_path: Path, readable: str
) -> None:
    restricted = with_token(cli, server, tmp_path, *readable.split())
    assert restricted.stdout("session", "destroy", "mine") == "session mine has ended\n"


def test_session_with_a_hidden_key_needs_force(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    server.seed(KvPut("hidden", b"", acquire="mine"))
    refusal = with_token(cli, server, tmp_path)("session", "destroy", "mine", status=4)
    assert "--force" in refusal
    assert "hidden" not in refusal


def contend(server: SmallCluster) -> None:
    """Let the session `holder` take the lock `job`, and `other` wait for it."""
    server.seed(CreateSession("holder", "", ttl_ms=3_600_000, lock_delay_ms=0, node_checks=()))
    for session in ("holder", "other"):
        server.seed(AcquireLocks(session, (WantedLock("job"),), wait_ms=7_200_000))


def holder(cli: Cli) -> str:
    return str(json.loads(cli.stdout("lock", "info", "job", "-o", "json"))["holder"])


def test_destroyed_holder_delays_its_lock_until_an_operator_ends_the_delay(cli: Cli, server: SmallCluster) -> None:
    contend(server)
    assert "DELAY" not in cli.stdout("lock", "list").upper()
    cli("session", "destroy", "holder")
    assert "DELAY" in cli.stdout("lock", "list").upper()
    release = "lock", "release", "job", "--reason", "its host is off"
    assert "--end-delay" in cli(*release, status=3)
    assert holder(cli) == ""
    cli(*release, "--end-delay")
    assert "no delay" in cli(*release, "--end-delay", status=3)
    assert holder(cli) == "other"


def test_force_hands_the_lock_on_at_once(cli: Cli, server: SmallCluster) -> None:
    contend(server)
    cli("session", "destroy", "holder", "--force")
    assert holder(cli) == "other"


def test_force_without_write_permission_on_the_lock_names_the_command_that_ends_the_delay(
    cli: Cli, server: SmallCluster, tmp_path: Path
) -> None:
    server.seed(AcquireLocks("mine", SHARED))
    restricted = with_token(cli, server, tmp_path, "lock")
    assert "coordctl lock release job --end-delay" in restricted("session", "destroy", "mine", "--force")


def test_absent_session_needs_no_permission_on_locks(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    assert "nothing to destroy" in with_token(cli, server, tmp_path, "session")("session", "destroy", "none")
