"""The quotas of teams."""

import json
import re
from typing import Any

import pytest

from coordd.errors import InvalidError
from coordd.messages import levels
from coordd.messages.client import Write
from coordd.messages.command import RegisterClient, command_decoder
from coordd.messages.key_quotas import SetQuota
from coordd_cli.access.sync import quotas
from coordd_cli.core.connect import Link
from tests.unit.cli.access_sync.site import Site, intercept_writes

pytestmark = pytest.mark.processes

MIB = 1 << 20
SHOP = "[team.shop]\nquota_mib = 64\n"


def stored(site: Site) -> dict[str, int]:
    rows = json.loads(site.admin.stdout("kv", "quota", "list", "-o", "json"))
    return {row["prefix"]: row["max_bytes"] // MIB for row in rows}


def test_quota_is_set_before_the_grants_changed_and_removed(site: Site) -> None:
    assert "+ quota shop/: 64 MiB" in site.sync(SHOP, status=8)
    assert site.writes == 0
    site.apply(SHOP)
    commands = [command_decoder.decode(body.command) for body in site.server.seen if isinstance(body, Write)]
    assert next(command for command in commands if type(command) is not RegisterClient) == SetQuota("shop/", 64 * MIB)
    assert site.apply(SHOP, "--prune") == "no changes\n"
    assert "~ quota shop/: 8 MiB, of which 0.0 MiB are used" in site.apply(SHOP.replace("64", "8"))
    assert stored(site) == {"shop/": 8}
    assert "- quota shop/" in site.apply(SHOP.replace("64", '"unlimited"'))
    assert stored(site) == {}


def test_quotas_that_no_team_declares_stay(site: Site) -> None:
    site.server.seed(SetQuota("vault/", MIB))
    site.apply(SHOP)
    for text in ("[team.shop]", "[team.pay]\nquota_mib = 2"):
        site.apply(text, "--prune")
    assert stored(site) == {"vault/": 1, "shop/": 64, "pay/": 2}


def test_leading_slash_gets_a_quota_only_by_a_rule_for_exactly_that_prefix(site: Site) -> None:
    rules = {
        "shop": 'key_prefix "/shop/" { policy = "write" } key_prefix "/shop/private/" { policy = "deny" }',
        "registry": 'key_prefix "" { policy = "write" }',
    }
    site.apply("".join(f"[team.{name}]\nquota_mib = 2\nrules = '{rules[name]}'\n" for name in rules), "--keep-slash")
    assert stored(site) == {"shop/": 2, "/shop/": 2, "registry/": 2}


def test_jobs_get_one_mib_unless_a_quota_covers_them(site: Site) -> None:
    site.server.seed(SetQuota(".jobs/pay/", 4 * MIB))
    text = "[team.shop]\njobs = true\n[team.pay]\njobs = true\n[team.data]"
    site.apply(text)
    assert stored(site) == {".jobs/shop/": 1, ".jobs/pay/": 4}
    assert site.apply(text) == "no changes\n"


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("[team.a]\n[team.b]", "lack quota_mib, which other teams have; .*\n  a\n  b"),
        ("[team.pay]\nquota_mib = 1", "pay/ and pay/cache/"),
        ("[team.web]\nquota_mib = 1", "w and web/"),
        ("[team.a]\nquota_mib = 1\n[team.b]\nquota_mib = 1", "5 quotas, which exceeds 4"),
        ("[token.a]", "needs --secrets"),
    ],
)
def test_refusal_comes_before_any_write(site: Site, monkeypatch: pytest.MonkeyPatch, text: str, cause: str) -> None:
    monkeypatch.setattr(quotas, "KEY_QUOTAS", quotas.KEY_QUOTAS._replace(size=4))
    for prefix in ("pay/cache/", "w"):
        site.server.seed(SetQuota(prefix, MIB))
    assert re.search(cause, site.sync(SHOP + text, "--apply", status=2))
    assert site.writes == 0


def test_failed_write_of_a_quota_names_it(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def refusing(link: Link, command: Any, kind: type) -> object:
        raise InvalidError("refused")

    intercept_writes(monkeypatch, refusing)
    assert "can't create quota shop/: refused" in site.apply(SHOP, status=1)


def test_job_with_only_acl_write_sets_quotas_without_a_note(site: Site) -> None:
    job = """[policy.job]\nrules = 'acl = "write"'\n[token.job]\npolicies = ["job"]\n"""
    site.apply(job)
    site.admin = site.as_token("job")
    site.apply(job + SHOP)
    assert site.apply(job + SHOP) == "no changes\n"


def test_held_upgrade_refuses_a_limit_and_defers_the_quota_of_jobs(site: Site) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(levels, "KEY_QUOTAS", levels.SUPPORTED + 1)
        assert "quota_mib needs feature level" in site.apply(SHOP, status=2)
        assert "after the upgrade is final" in site.apply('[team.shop]\njobs = true\nquota_mib = "unlimited"')
    assert stored(site) == {}
    assert "+ quota .jobs/shop/: 1 MiB" in site.apply("[team.shop]\njobs = true")
