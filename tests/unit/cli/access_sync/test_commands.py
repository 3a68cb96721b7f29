"""The commands against a server's request handlers."""

import json
import stat
from typing import Any

import pytest

from coordd.access.builtin import AGENT, NAMED
from coordd.access.consul_rules import rules_of
from coordd.access.sealing import hash_of
from coordd.errors import OutcomeUnknownError
from coordd.messages import acl
from coordd.messages.command import AclDeleteToken
from coordd_cli.access.sso import groups
from coordd_cli.core.connect import Link
from tests.unit.cli.access_sync.site import KEY, METHOD, POLICY, SITE, Site, intercept_writes
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes


def test_sync_shows_the_difference_applies_it_and_then_writes_nothing(site: Site) -> None:
    assert site.sync(SITE, status=8).endswith("4 to create, 0 to update, 0 to delete; --apply writes the changes\n")
    assert "needs --secrets" in site.sync(SITE, "--apply", status=2)
    assert site.writes == 0
    site.apply(SITE)
    assert stat.S_IMODE((site.secrets / "report-ci.token").stat().st_mode) == 0o600
    site.as_token("report-ci")("kv", "put", "report/a", "1")
    writes = site.writes
    for text in (SITE, site.export(), "\ufeff" + SITE.replace("\n", "\r\n")):
        assert site.apply(text, "--prune") == "no changes\n"
    assert site.writes == writes
    assert json.loads(site.sync(SITE.replace('"write"', '"read"'), "-o", "json", status=8)) == {
        "applied": False,
        "changes": [
            {
                "action": "update",
                "kind": "policy",
                "name": "report",
                "effects": ["role analysts and token report-ci lose key:write report/*"],
            }
        ],
    }


def test_diff_shows_the_permissions_of_new_and_deleted_objects(site: Site) -> None:
    boss = '[token.boss]\npolicies = ["global-management"]\n'
    assert {
        "+ policy report: the policy gains key:write report/*",
        "+ role analysts: role analysts gains key:write report/*",
        "+ token report-ci: token report-ci gains key:write report/*",
        "+ token boss: token boss gains management",
        "+ auth_method ci: adds the rule that binds role analysts for every login",
    } <= set(site.apply(boss + SITE).splitlines())
    assert {
        "- policy report: the policy loses key:write report/*",
        "- role analysts: role analysts loses key:write report/*",
        "- token report-ci: token report-ci loses key:write report/*",
        "- token boss: token boss loses management",
        "- auth_method ci: removes the rule that binds role analysts for every login",
    } <= set(site.sync("[role.other]", "--prune", status=8).splitlines())


def test_apply_without_acl_write_is_denied_before_a_secret_is_written(site: Site) -> None:
    site.apply("""[policy.audit]\nrules = 'acl = "read"'\n[token.audit]\npolicies = ["audit"]""")
    site.admin = site.as_token("audit")
    site.sync(SITE, "--prune", status=8)
    site.apply(SITE, status=4)
    assert [path.name for path in site.secrets.iterdir()] == ["audit.token"]


@pytest.mark.parametrize("takes_effect", [False, True])
@pytest.mark.parametrize("number", range(5))
def test_repeat_after_a_failure_at_any_write_completes_the_sync(site: Site, number: int, takes_effect: bool) -> None:
    write = Link.write

    def failing(link: Link, command: Any, kind: type) -> object:
        if site.writes < number:
            return write(link, command, kind)
        if takes_effect:
            write(link, command, kind)
        raise OutcomeUnknownError("no reply")

    with pytest.MonkeyPatch.context() as patch:
        intercept_writes(patch, failing)
        site.apply(SITE, status=7)
    site.apply(SITE)
    assert site.writes == 5
    assert len(site.tokens()) == 1
    assert [path.name for path in site.secrets.iterdir()] == ["report-ci.token"]
    site.as_token("report-ci")("kv", "put", "report/a", "1")


@pytest.mark.parametrize("kind", [acl.AclSetPolicy, acl.AclSetToken])
def test_concurrent_write_exits_with_1(site: Site, monkeypatch: pytest.MonkeyPatch, kind: type) -> None:
    other = {
        acl.AclSetPolicy: acl.AclSetPolicy("other", "report", "{}"),
        acl.AclSetToken: acl.AclSetToken("twin", hash_of("twin"), "report-ci", method=NAMED),
    }[kind]
    write = Link.write

    def racing(link: Link, command: Any, result: type) -> object:
        if isinstance(command, kind):
            site.server.seed(other)
        return write(link, command, result)

    intercept_writes(monkeypatch, racing)
    site.apply(SITE, status=1)
    if kind is acl.AclSetToken:
        assert [token["accessor"] for token in site.tokens()] == ["twin"]


def test_revoked_secret_stays_dead(site: Site) -> None:
    site.apply(SITE)
    file = site.secrets / "report-ci.token"
    secret = file.read_text()
    site.server.seed(AclDeleteToken(site.tokens()[0]["accessor"]))
    assert "was revoked" in site.apply(SITE, status=2)
    site.as_token("report-ci")("kv", "put", "report/a", "1", status=4)
    file.unlink()
    site.apply(SITE)
    assert file.read_text() != secret


def test_changed_token_keeps_its_secret_and_expiry(site: Site) -> None:
    site.server.seed(acl.AclSetToken("id", hash_of("kept"), "ci", expires=1 << 62, method=NAMED))
    site.apply(f'{POLICY}[token.ci]\npolicies = ["report"]\nexpires = 2116-02-21T00:53:38+01:00')
    assert [(token["accessor"], token["details"]["expires"]) for token in site.tokens()] == [("id", 1 << 62)]
    Cli({**site.admin.environment, "COORD_TOKEN": "kept"}, site.server.option)("kv", "put", "report/a", "1")


def test_unedited_export_does_not_translate_a_policy_again(site: Site) -> None:
    text, stored = 'lock "a" { policy = "write" }\r\nservise "b" { policy = "read" }', '{"lock": {"a": "read"}}'
    site.server.seed(acl.AclSetPolicy("id", "old", stored, text))
    assert site.apply(site.export(), "--prune") == "no changes\n"
    edited = site.export().replace("[policy.old]", '[policy.old]\ndescription = "new"')
    assert "~ policy old: the policy gains lock:write a\n" in site.sync(edited, status=8)


def test_prune_leaves_what_other_features_own(site: Site) -> None:
    for command in (
        acl.AclSetPolicy("b", "backup", '{"acl": "write"}'),
        acl.AclSetToken("b", hash_of("b"), "Backups", grants=acl.Grants(("backup",))),
        acl.AclSetToken("a", hash_of("a"), "Agent", grants=acl.Grants((AGENT,)), method=AGENT),
        acl.AclSetPolicy("e", "etcd-web", "{}"),
        acl.AclSetRole("e", "etcd-root"),
        acl.AclSetPolicy("12345678-9", "datacenter-12345678", "{}"),
    ):
        site.server.seed(command)
    assert [line for line in site.export().splitlines() if "[" in line or "--name" in line] == [
        "#   coordctl acl token update root --name NAME"
    ]
    assert site.apply(site.export(), "--prune") == "no changes\n"
    assert "belongs to the backups" in site.apply('[policy.backup]\nrules = ""', status=2)


def test_prune_refuses_what_an_unnamed_token_uses_and_counts_logins(site: Site) -> None:
    site.apply(POLICY + METHOD)
    for name, method in (("manual", ""), ("agent", AGENT), ("l1", "ci"), ("l2", "ci")):
        site.server.seed(acl.AclSetToken(name, hash_of(name), grants=acl.Grants(("report",)), method=method))
    refusal = site.apply(METHOD, "--prune", status=2)
    assert all(f"unnamed token {name} () uses policy report" in refusal for name in ("manual", "agent"))
    site.server.seed(AclDeleteToken("agent"))
    site.server.seed(AclDeleteToken("manual"))
    assert "declare nothing" in site.apply("# nothing", "--prune", status=2)
    (site.files / "submodule").mkdir()
    assert "empty directory" in site.apply(METHOD, "--prune", status=2)
    (site.files / "submodule" / ".gitkeep").touch()
    assert "- auth_method ci: 2 logins lose all access" in site.sync(POLICY, "--prune", "--revoke-logins", status=8)
    assert "- policy report: 2 logins lose key:write report/*" in site.apply(METHOD, "--prune", "--revoke-logins")


def test_last_management_token_is_not_deleted(site: Site) -> None:
    admin = """[policy.admin]\nrules = 'acl = "write"'\n[token.ci]\npolicies = ["admin"]\n"""
    site.apply(admin + '[token.boss]\npolicies = ["global-management"]')
    site.server.seed(AclDeleteToken("root"))
    site.admin = site.as_token("ci")
    assert "last management token" in site.apply(admin, "--prune", status=2)


def test_narrowed_binding_rule_replaces_the_wider_one_without_prune(site: Site) -> None:
    site.apply(SITE)
    output = site.apply(SITE.replace('bind_name = "analysts"', 'bind_name = "analysts", selector = "value.a == b"'))
    assert "removes the rule that binds role analysts for every login" in output
    assert site.export().count("bind_name") == 1


def test_export_of_sso_and_nomad_has_no_difference_and_restores_the_groups(site: Site) -> None:
    nomad = {"JWTValidationPubKeys": [KEY], "JWKSURL": None, "ClaimMappings": {"nomad_namespace": "ns"}}
    sso = {"JWTValidationPubKeys": [KEY], "BoundIssuer": "https://id.example.com", "OIDCClientID": "a"}
    rules = 'key_prefix "" {\n  policy = "read"\n}\n'
    for command in (
        acl.AclSetPolicy("p", "tasks", rules_of(rules), rules, datacenters=("dc9",)),
        acl.AclSetRole("r", "nomad-default", grants=acl.Grants(("tasks",), nodes=(acl.NodeIdentity("n", "dc9"),))),
        acl.AclSetMethod("nomad", "jwt", config=json.dumps(nomad)),
        acl.AclSetBindingRule("b1", "nomad", "role", "nomad-${value.ns}", '"nomad_service" not in value'),
        acl.AclSetBindingRule("b2", "nomad", "role", "missing"),
        acl.AclSetMethod(
            "sso", "jwt", max_ttl_ms=60_000, config=json.dumps(sso | {"ListClaimMappings": {"g": "groups"}})
        ),
    ):
        site.server.seed(command)
    site.admin("acl", "sso", "allow", "Site Admins", "--policy", "tasks")
    export = site.export()
    assert site.apply(export, "--prune") == "no changes\n"
    site.admin("acl", "sso", "disallow", "Site Admins")
    assert f"+ role {groups.role_name('Site Admins')}" in site.apply(export)
    site.admin("acl", "sso", "disallow", "Site Admins")
    assert "Site Admins" not in site.export()


def test_team_expands_to_policies_that_equal_their_export(site: Site) -> None:
    team = """[team.shop]\nrules = 'key "motd" { policy = "read" }'\n[token.shop]\npolicies = ["team-shop"]\n"""
    site.apply(team)
    for text in (team, site.export()):
        assert site.apply(text, "--prune") == "no changes\n"
    site.as_token("shop")("kv", "put", "shop/a", "1")
    site.as_token("shop")("kv", "get", "motd", status=3)
    site.as_token("shop")("kv", "put", "shopping/a", "1", status=4)
    assert "overlap" in site.apply("[team.shop-eu]", status=2)


def test_team_may_write_its_jobs_only_with_the_option(site: Site) -> None:
    token = '[token.shop]\npolicies = ["team-shop"]\n'
    site.apply(f"[team.shop]\n{token}")
    site.as_token("shop")("kv", "put", ".jobs/shop/a", "1", status=4)
    assert ".jobs/shop/" in site.apply(f"[team.shop]\njobs = true\n{token}")
    assert site.apply(site.export(), "--prune") == "no changes\n"
    site.as_token("shop")("kv", "put", ".jobs/shop/a", "1")
    site.as_token("shop")("kv", "put", ".jobs/shopping/a", "1", status=4)


def test_invalid_file_is_refused_with_its_name(site: Site) -> None:
    for text, cause in (
        (" ", "is empty"),
        ("[policy.a\n", "line 1"),
        ("[policies.a]", "unexpected 'policies'"),
        ("[[policy]]", "unexpected 'policy'"),
        ("[role.a]\npolicy = []", "known are policies"),
        ("[role.a]\npolicies = ['b']", "needs policy b, which does not exist"),
        ("[role.'a b']", "invalid name"),
        ("[role.a]\n[role.A]", "another case"),
        (f"[role.a]\ndescription = '{'x' * 1025}'", "exceeds 1024"),
        ("[token.anonymous]", "invalid name"),
        ("[token.a]\nexpires = 2100-01-01T00:00:00", "timezone"),
        ("[token.a]\nexpires = 2100-01-01", "expires"),
        ("[token.a]\nexpires = 9999-01-01T00:00:00Z", "2262"),
        ("[team.a]\nquota_mib = 0", "quota_mib"),
        ("[token.a]\ntemplated_policies = [{ template_name = 'builtin/node' }]", "template_variables.name"),
        ("""[policy.a]\nrules = 'kee "a" { policy = "deny" }'""", "kee"),
        ("[policy.global-management]\nrules = ''", "belongs to coordd"),
        ("[team.a]\n[policy.team-a]\nrules = ''", "already declared"),
        ("[team.pay]\n[team.pay-eu]", "overlap"),
        ("[team.pay-hosts]", "the hosts of team pay"),
        ("[team.'a\"']", "invalid name"),
        ("[auth_method.a]\nconfig = { BoundIssuer = 2020-01-01 }", "invalid config"),
        (METHOD.replace("1h", "1 hour"), "duration"),
        (METHOD.replace("1h", "25h"), "MaxTokenTTL"),
        (METHOD + "binding_rules = [{ bind_type = 'node', bind_name = 'a', selector = '==' }]", "Selector"),
        (METHOD + "binding_rules = [{ bind_type = 'role', bind_name = 'a' }]", "needs role a"),
    ):
        output = site.apply(text, status=2)
        assert cause in output, text
        assert "site.toml" in output, text


def test_hidden_names_are_skipped_and_subdirectories_are_read(site: Site) -> None:
    assert "has no *.toml file" in site.admin("acl", "sync", str(site.files), "--prune", status=2)
    for name in (".git/a.toml", ".a.toml", "a.toml.bak", "teams/a.toml"):
        (site.files / name).parent.mkdir(exist_ok=True)
        (site.files / name).write_text("[role.a]")
    assert site.sync("[role.b]", status=8).splitlines()[:2] == ["+ role a", "+ role b"]
    assert "already declared" in site.sync("[role.a]", status=2)
