"""Pruning and restoring tokens, their expiry, and the directory of their secrets."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from coordd.access.builtin import NAMED, PRUNED
from coordd.access.sealing import hash_of
from coordd.errors import ConflictError
from coordd.messages import acl
from coordd.messages.command import AclDeleteToken
from coordd_cli.access.sync import cluster, secret_files
from coordd_cli.access.token_names import accessor_of
from coordd_cli.core.connect import Link
from tests.support import fork_server
from tests.unit.cli.access_sync.site import Site, intercept_writes
from tests.unit.cli.small_cluster import PATIENT

pytestmark = pytest.mark.processes

DAY = 86_400 * 10**9


def team(name: str, *tokens: str) -> str:
    return f"[team.{name}]\n" + "".join(f'[token.{token}]\npolicies = ["team-{name}"]\n' for token in tokens)


SHOP, PAY = team("shop", "shop-app"), team("pay", "pay-app", "pay-cron")


def remnants(site: Site) -> list[dict[str, Any]]:
    tokens = json.loads(site.admin.stdout("acl", "token", "list", "-o", "json"))
    return [token for token in tokens if token["details"]["method"] == PRUNED]


def accessors(site: Site) -> dict[str, str]:
    return {token["name"]: token["accessor"] for token in site.tokens()}


@pytest.mark.parametrize("default", ["deny", "allow"])
@pytest.mark.parametrize("mistake", [SHOP + PAY.replace("pay-cron", "pay-corn"), SHOP], ids=["typo", "lost file"])
def test_revert_of_a_mistake_leaves_every_secret_working(site: Site, mistake: str, default: str) -> None:
    site.admin("acl", "default", default)
    site.apply(SHOP + PAY)
    before = accessors(site)
    site.apply(mistake, "--prune")
    site.as_token("pay-cron")("services", "list", status=4)
    assert "pay-cron" not in site.export()
    assert site.apply(mistake, "--prune") == "no changes\n"
    assert "+ token pay-cron: with a new secret, unless" in site.sync(SHOP + PAY, "--prune", status=8)
    assert "+ token pay-cron: with its old secret\n" in site.apply(SHOP + PAY, "--prune")
    assert accessors(site) == before
    assert not any(token["details"]["expires"] for token in site.tokens())
    for name in before:
        site.as_token(name)("kv", "put", f"{name.partition('-')[0]}/a", "1")


def test_remnant_has_no_name_and_no_grants_and_expires_within_seven_days(site: Site) -> None:
    soon = time.time_ns() + DAY
    site.server.seed(acl.AclSetToken("temp", hash_of("temp"), "temp", True, expires=soon, method=NAMED))
    site.apply(team("pay", "pay-app"))
    start = time.time_ns()
    site.apply(SHOP, "--prune")
    first, second = sorted(remnants(site), key=lambda token: token["details"]["expires"])
    assert first["details"]["expires"] == soon
    assert start + 7 * DAY <= second["details"]["expires"] <= time.time_ns() + 7 * DAY
    assert not any(token[field] for token in (first, second) for field in ("name", "policies", "management"))


def test_update_of_a_remnant_is_refused(site: Site) -> None:
    site.apply(SHOP + PAY)
    site.apply(SHOP, "--prune")
    assert "was pruned" in site.admin("acl", "token", "update", remnants(site)[0]["accessor"], "--management", status=2)


def test_token_that_no_sync_created_is_restored_only_by_its_own_secret(site: Site) -> None:
    site.apply(SHOP)
    secret = json.loads(site.admin.stdout("acl", "token", "create", "--name", "ci", "-o", "json"))["secret"]
    site.apply(SHOP, "--prune")
    text, file = SHOP + '[token.ci]\npolicies = ["team-shop"]', site.secrets / "ci.token"
    file.write_text("an-earlier-secret-that-has-leaked\n")
    assert "was revoked" in site.apply(text, status=2)
    file.write_text(secret)
    assert "with its old secret" in site.apply(text)
    site.as_token("ci")("kv", "put", "shop/a", "1")


def test_token_without_its_file_is_created_anew_and_deleting_its_name_ends_the_remnant(site: Site) -> None:
    site.apply(SHOP + PAY)
    site.apply(SHOP, "--prune")
    (site.secrets / "pay-app.token").rename(site.secrets / "former.token")
    site.admin("acl", "token", "delete", "pay-cron")
    site.admin("acl", "token", "delete", "pay-cron", status=3)
    assert "with a new secret" in site.apply(SHOP + PAY, status=1)
    site.as_token("pay-app")("whoami")
    for name in ("former", "pay-cron"):
        site.as_token(name)("whoami", status=4)
    assert len(remnants(site)) == 1
    site.admin("acl", "token", "delete", "pay-app")
    assert (remnants(site), list(accessors(site))) == ([], ["shop-app"])


def test_stale_files_are_all_named_and_block_only_their_tokens(site: Site) -> None:
    site.apply(team("shop", "shop-app", "leaver") + PAY)
    for name in ("pay-app", "pay-cron"):
        site.server.seed(AclDeleteToken(accessors(site)[name]))
    for status in (1, 2):
        output = site.apply(SHOP + PAY, "--prune", status=status)
        assert all(f"{name}.token has a secret that was revoked" in output for name in ("pay-app", "pay-cron"))
        assert list(accessors(site)) == ["shop-app"]


def test_directory_of_another_cluster_blocks_the_whole_sync(site: Site) -> None:
    site.secrets.mkdir()
    for name in ("shop-app", "pay-app"):
        (site.secrets / f"{name}.token").write_text(f"{name} elsewhere")
    output = site.apply(SHOP + PAY, "--prune", status=2)
    assert all(f"{name}.token" in output for name in ("shop-app", "pay-app"))


def test_renamed_token_is_not_pruned_while_its_file_prevents_the_successor(site: Site) -> None:
    site.apply(SHOP + PAY)
    site.admin("acl", "token", "update", "pay-app", "--name", "pay-app-old")
    assert "has the secret of token pay-app-old" in site.apply(SHOP + PAY, "--prune", status=2)


@pytest.mark.parametrize("directories", [("tokens", "tokens"), ("new", "new"), ("tokens", "other")])
def test_two_jobs_at_once_create_each_token_once_and_keep_its_secret(site: Site, directories: tuple[str, str]) -> None:
    names = [f"t{number}" for number in range(20)]
    site.secrets.mkdir()
    (site.files / "site.toml").write_text(text := team("shop", *names))
    paths = [site.secrets.with_name(name) for name in directories]

    def job(secrets: object) -> int:
        arguments = (*site.admin.options, "acl", "sync", str(site.files), "--apply", "--secrets", str(secrets))
        return fork_server.run("coordctl", arguments, site.admin.environment, b"", first=PATIENT).returncode

    with ThreadPoolExecutor(2) as pool:
        statuses = set(pool.map(job, paths))
    assert statuses <= ({0} if directories == ("tokens", "tokens") else {0, 1})
    for site.secrets in paths:
        site.apply(text)
    assert sorted(token["name"] for token in site.tokens()) == sorted(names)
    stored = {accessor_of(file.read_text().strip()) for path in paths for file in path.glob("*.token")}
    assert stored == set(accessors(site).values())


@pytest.mark.parametrize("exists", [True, False])
def test_directory_is_locked_while_a_sync_writes(site: Site, monkeypatch: pytest.MonkeyPatch, exists: bool) -> None:
    monkeypatch.setattr(secret_files, "_LOCK_TIMEOUT_S", 0)
    if exists:
        site.secrets.mkdir()
    write = Link.write

    def checking(link: Link, command: Any, kind: type) -> object:
        with pytest.raises(ConflictError, match="another sync"), secret_files.SecretFiles(site.secrets).locked():
            pass
        return write(link, command, kind)

    intercept_writes(monkeypatch, checking)
    site.apply(SHOP)
    assert site.apply(SHOP) == "no changes\n"


def test_sync_without_new_tokens_creates_no_directory(site: Site) -> None:
    site.apply("[team.shop]")
    assert not site.secrets.exists()


def test_expiring_tokens_need_the_field_and_their_export_has_it(site: Site) -> None:
    for name in ("a", "b"):
        site.server.seed(acl.AclSetToken(name, hash_of(name), name, expires=1 << 62, method=NAMED))
    line = "expires = 2116-02-20T23:53:38Z"
    refusal = site.apply("[token.a]\n[token.b]", status=2)
    assert all(f"site.toml: [token.{name}]: {line}" in refusal for name in "ab")
    assert site.export().count(line) == 2
    assert site.apply(site.export(), "--prune") == "no changes\n"
    assert "~ token a: expires at 2117-02-20T23:53:38Z" in site.apply(f"[token.a]\n{line.replace('2116', '2117')}")
    assert "expires = 2117" in site.export()


def test_expired_token_that_awaits_its_deletion_is_not_revived(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.apply(SHOP + "[token.a]\nexpires = 2116-01-01T00:00:00Z")
    monkeypatch.setattr(cluster, "time", SimpleNamespace(time_ns=lambda: (1 << 62) + 1))
    site.apply(SHOP + "[token.a]\nexpires = 2117-01-01T00:00:00Z", status=2)
    monkeypatch.undo()
    assert "expires = 2116" in site.export()


def test_token_whose_date_has_passed_is_not_created_and_does_not_stay(site: Site) -> None:
    passed = "[token.a]\nexpires = 2020-01-01T00:00:00Z"
    assert site.apply(passed) == "no changes\n"
    site.apply("[token.a]")
    assert "- token a" in site.apply(passed)
    site.as_token("a")("whoami", status=4)
    assert site.apply(passed, "--prune") == "no changes\n"
