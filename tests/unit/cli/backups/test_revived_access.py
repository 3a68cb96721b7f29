"""A full restore names the access that it brings back, before it writes."""

import json
from pathlib import Path

import pytest

from coordd.access.builtin import NAMED, PRUNED
from coordd.access.sealing import hash_of
from coordd.messages.acl import AclConfigure, AclRemoveRole, AclSetRole, AclSetToken, Grants, ServiceIdentity
from coordd.messages.command import AclBootstrap, AclDeleteToken, AclPutPolicy, AclPutToken
from coordd_cli.core import grace_period
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

ETCD_USER = "builtin/etcd-user"


@pytest.fixture
def root(server: SmallCluster, environment: dict[str, str], tmp_path: Path) -> Cli:
    server.seed(AclBootstrap("root", hash_of("secret")))
    (tmp_path / "token").write_text("secret")
    return Cli(environment, [*server.option, "--token-file", str(tmp_path / "token")])


@pytest.mark.parametrize("noun", ["backup", "snapshot"])
def test_restore_names_every_deleted_token(server: SmallCluster, root: Cli, tmp_path: Path, noun: str) -> None:
    accessors = [f"t{number:02}" for number in range(60)]
    for accessor in accessors:
        server.seed(AclSetToken(accessor, hash_of(accessor), f"name-{accessor}", method=NAMED))
    root(noun, "save", file := str(tmp_path / "a.snap"))
    for accessor in accessors:
        server.seed(AclDeleteToken(accessor))
    done = root.run(noun, "restore", file, "-o", "json")
    assert json.loads(done.stdout)["revived_tokens"] == accessors
    assert all(f"revives the token {accessor} (name-{accessor})" in done.stderr for accessor in accessors)
    assert "warning" not in root(noun, "restore", file)


def test_restore_names_a_pruned_token_but_no_remnant(server: SmallCluster, root: Cli, tmp_path: Path) -> None:
    server.seed(AclSetToken("ci", hash_of("ci"), "ci", method=NAMED))
    server.seed(AclSetToken("old", hash_of("random"), "old (pruned)", method=PRUNED))
    root("backup", "save", file := str(tmp_path / "a.snap"))
    server.seed(AclDeleteToken("old"))
    (tmp_path / "site.toml").write_text("[role.a]")
    root("acl", "sync", str(tmp_path), "--prune", "--apply")
    assert json.loads(root.stdout("backup", "restore", file, "-o", "json"))["revived_tokens"] == ["ci"]


def test_restore_names_other_changes_of_access_before_its_wait(
    server: SmallCluster, root: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for command in (
        AclConfigure("allow"),
        AclPutPolicy("p", '{"key_prefix": {"": "read"}}'),
        AclPutPolicy("unchanged", "{}"),
        AclSetRole("r", "readers", "", Grants(("p",))),
        AclSetToken("t", hash_of("t"), grants=Grants(("p",))),
        AclSetToken("same", hash_of("same"), grants=Grants(("p",), (ServiceIdentity("web"),))),
        AclSetToken("u", hash_of("old"), "ann", method=ETCD_USER),
    ):
        server.seed(command)
    root("backup", "save", file := str(tmp_path / "a.snap"))
    (user,) = (row for row in json.loads(root("acl", "token", "list", "-o", "json")) if row["accessor"] == "u")
    for command in (
        AclConfigure("deny"),
        AclPutPolicy("p", "{}"),
        AclRemoveRole("r"),
        AclSetToken("t", b""),
        AclSetToken("u", hash_of("new"), "ann", method=ETCD_USER, cas=user["modify_index"]),
    ):
        server.seed(command)
    monkeypatch.setattr(grace_period, "applies", lambda yes: True)
    monkeypatch.setattr(grace_period, "SECONDS", 0)
    before_wait = root.run("backup", "restore", file).stderr.partition("about to replace")[0]
    assert sorted(line.removeprefix("warning: the restore ") for line in before_wait.splitlines()) == [
        "may revert the passwords of these etcd users: ann",
        "reverts the default policy to allow",
        "reverts the policy p",
        "reverts the token t",
        "revives the role readers",
    ]


def test_second_restore_does_not_claim_that_etcd_users_have_changed(
    server: SmallCluster, root: Cli, tmp_path: Path
) -> None:
    for name in ("ann", "bob"):
        server.seed(AclSetToken(name, hash_of(name), name, method=ETCD_USER))
    root("backup", "save", file := str(tmp_path / "a.snap"))
    assert "warning" not in root("backup", "restore", file)
    assert root.run("backup", "restore", file).stderr.splitlines() == [
        "warning: the restore may revert the passwords of these etcd users: ann, bob"
    ]


def test_restore_names_nothing_to_a_token_that_may_not_read_tokens(
    server: SmallCluster, root: Cli, tmp_path: Path
) -> None:
    server.seed(AclPutToken("t", hash_of("t")))
    root("backup", "save", file := str(tmp_path / "a.snap"))
    (tmp_path / "token").write_text("t")
    assert "warning" not in root("backup", "restore", file, status=4)
