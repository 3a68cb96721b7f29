"""A sync applies changed binding rules to the logins that never expire."""

import json
import time
import uuid
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from coordd.access.sealing import hash_of
from coordd.client import Client
from coordd.client.request_types import request
from coordd.errors import OutcomeUnknownError
from coordd.messages import acl
from coordd.messages.acl_query import Login
from coordd.messages.command import AclDeletePolicy, AclDeleteToken
from coordd_cli.access.sync import logins
from coordd_cli.core.connect import Link
from tests.support.identity_provider import Signer
from tests.unit.cli.access_sync.site import Site, intercept_writes
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

type Rule = tuple[str, str, str]

SIGNER = Signer("key")
KEY = SIGNER.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
OBJECTS = {
    "pay": """[policy.pay]\nrules = 'key_prefix "pay/" { policy = "write" }'""",
    "shop": """[policy.shop]\nrules = 'key_prefix "shop/" { policy = "write" }'""",
    "limit": """[policy.limit]\nrules = 'key_prefix "pay/secret" { policy = "deny" }'""",
    "tasks": """[role.pay-tasks]\npolicies = ["pay"]""",
}
ANN, BOB = ("value.user == ann", "policy", "pay"), ("value.user == bob", "policy", "pay")
SHOP, LIMIT = ('"shop" in list.groups', "policy", "shop"), ("value.user == ann", "policy", "limit")
NOMAD = ("", "role", "${value.team}-tasks")


def files(*rules: Rule, without: str = "", user: str = "sub", ttl: str = "0s") -> str:
    tables = (
        f"{{ selector = '{selector}', bind_type = '{kind}', bind_name = '{name}' }}" for selector, kind, name in rules
    )
    method = f"""[auth_method.ci]
        max_token_ttl = "{ttl}"
        config.JWTValidationPubKeys = [{json.dumps(KEY)}]
        config.ClaimMappings = {{ {user} = "user", team = "team" }}
        config.ListClaimMappings = {{ groups = "groups" }}
        binding_rules = [{", ".join(tables)}]"""
    return "\n".join(text for name, text in (OBJECTS | {"method": method}).items() if name != without)


def log_in(site: Site, user: str, **claims: Any) -> Cli:
    secret, bearer = str(uuid.uuid4()), SIGNER.token(sub=user, **claims).encode()
    with Client(servers=[site.server.option[1]]) as client:
        client.ask(request(Login("ci", bearer, user, hash_of(secret), "token created via login", "dc1"), None))
    (path := site.files.parent / f"{user}.token").write_text(secret)
    return Cli(site.admin.environment, [*site.server.option, "--token-file", str(path)])


def writable(login: Cli) -> list[str]:
    keys = ("pay/a", "pay/secret", "shop/a")
    return [key for key in keys if login.run("kv", "put", key, "1").returncode == 0]


PAY = ["pay/a", "pay/secret"]


def test_leaver_loses_access_a_colleague_keeps_it_and_a_revert_restores_it(site: Site) -> None:
    site.apply(files(ANN, BOB))
    ann, bob = log_in(site, "ann"), log_in(site, "bob")
    assert site.apply(files(ANN, BOB)) == "no changes\n"
    assert "~ login ann: ci user=ann loses policy pay" in site.sync(files(BOB), status=8)
    assert writable(ann) == PAY
    assert "login bob" not in site.apply(files(BOB))
    assert (writable(ann), writable(bob)) == ([], PAY)
    assert site.apply(files(BOB)) == "no changes\n"
    assert "~ login ann: ci user=ann regains policy pay" in site.apply(files(ANN, BOB))
    assert writable(ann) == PAY


def test_login_keeps_what_is_still_bound_and_gains_nothing_new(site: Site) -> None:
    site.apply(files(ANN, SHOP))
    ann, bob = log_in(site, "ann", groups=["shop"]), log_in(site, "bob", groups=["shop"])
    site.apply(files(BOB, SHOP))
    assert (writable(ann), writable(bob)) == (["shop/a"], ["shop/a"])


def test_edited_rule_that_binds_the_same_leaves_a_nomad_login_alone(site: Site) -> None:
    site.apply(files(NOMAD))
    job = log_in(site, "job", team="pay")
    assert "login job" not in site.apply(files(('"team" in value', *NOMAD[1:])))
    assert writable(job) == PAY


@pytest.mark.parametrize(
    ("edited", "reason"),
    [
        (files(("", "policy", "${value.team}")), "now bind it to policy pay"),
        (files(("", "role", "${value.team}-typo")), "now bind it to role pay-typo"),
        (files(("value.user == ann", *NOMAD[1:]), user="email"), "mappings have changed"),
    ],
    ids=["other", "typo", "mappings"],
)
def test_doubtful_loss_needs_the_option(site: Site, edited: str, reason: str) -> None:
    site.apply(files(NOMAD))
    job = log_in(site, "job", team="pay")
    assert reason in site.apply(edited, status=2)
    assert writable(job) == PAY
    site.apply(edited, "--revoke-logins")
    assert writable(job) == []
    assert site.apply(edited) == "no changes\n"
    site.apply(files(NOMAD))
    assert writable(job) == PAY


def test_leaver_regains_nothing_under_other_mappings(site: Site) -> None:
    site.apply(files(ANN))
    ann = log_in(site, "ann", email="ann@example.com")
    site.apply(files())
    site.apply(files(('value.user != "ann@example.com"', "policy", "pay"), user="email"))
    assert writable(ann) == []
    site.apply(files(ANN))
    assert writable(ann) == PAY


@pytest.mark.parametrize("selector", ["value.org != external", '"external" not in list.orgs', '"org" not in value'])
def test_claim_that_was_mapped_after_the_login_does_not_count_as_empty(site: Site, selector: str) -> None:
    def with_more_mappings(*rules: Rule) -> str:
        return files(*rules).replace("team = ", 'org = "org", team = ').replace("groups = ", 'orgs = "orgs", groups = ')

    site.apply(files(ANN, SHOP))
    ann, exclusion = log_in(site, "ann", groups=["shop"], org="external", orgs=["external"]), (selector, *ANN[1:])
    assert "login ann" not in site.apply(with_more_mappings(ANN, SHOP, exclusion))
    assert "mappings have changed" in site.apply(with_more_mappings(SHOP, exclusion), status=2)
    site.apply(with_more_mappings(SHOP, exclusion), "--revoke-logins")
    assert writable(ann) == ["shop/a"]


def test_login_that_regains_one_grant_loses_another_before_that_is_widened(site: Site) -> None:
    site.apply(files(ANN, SHOP))
    ann = log_in(site, "ann", groups=["shop"])
    site.apply(files(SHOP))
    assert "login gains" not in site.apply(files(ANN).replace('"shop/"', '""'))
    assert writable(ann) == PAY


def test_changed_mappings_alone_change_no_login(site: Site) -> None:
    site.apply(files(NOMAD))
    log_in(site, "job", team="pay")
    assert "login job" not in site.apply(files(NOMAD, user="email"))


@pytest.mark.parametrize(("without", "rule"), [("tasks", NOMAD), ("shop", ("", "policy", "${value.team}"))])
def test_revert_of_a_pruned_role_or_policy_restores_the_login(site: Site, without: str, rule: Rule) -> None:
    site.apply(files(rule))
    job = log_in(site, "job", team="pay" if without == "tasks" else "shop")
    assert (keys := writable(job))
    site.apply(files(rule, without=without), "--prune")
    assert writable(job) == []
    site.apply(files(rule), "--prune")
    assert writable(job) == keys


def test_prune_of_a_method_needs_the_option_only_for_logins_that_never_expire(site: Site) -> None:
    site.apply(files(ANN, BOB))
    ann = log_in(site, "ann")
    site.apply(files(ANN, BOB, ttl="1h"))
    log_in(site, "bob")
    refusal = site.apply(files(without="method"), "--prune", status=2)
    assert "login ann (ci user=ann): --prune deletes it" in refusal
    assert "bob" not in refusal
    assert writable(ann) == PAY
    site.apply(files(without="method"), "--prune", "--revoke-logins")
    assert writable(ann) == []


@pytest.mark.parametrize("without", ["", "limit"])
def test_login_that_would_lose_a_denial_loses_all_grants(site: Site, without: str) -> None:
    site.apply(files(ANN, LIMIT))
    ann = log_in(site, "ann")
    assert "login gains" not in site.apply(files(ANN, without=without), "--prune")
    assert writable(ann) == []
    assert site.apply(files(ANN, without=without), "--prune") == "no changes\n"
    site.apply(files(ANN, LIMIT))
    assert writable(ann) == ["pay/a"]


def test_login_that_the_default_policy_would_free_of_a_denial_is_deleted(site: Site) -> None:
    site.server.seed(acl.AclConfigure("allow"))
    site.apply(files(LIMIT))
    ann = log_in(site, "ann")
    assert "default policy" in site.apply(files(), status=2)
    assert "- login ann" in site.apply(files(), "--revoke-logins")
    assert writable(ann) == []


def test_missing_claim_is_read_as_the_leader_reads_it(site: Site) -> None:
    doubtful = ('value.team == ""', "policy", "limit")
    site.apply(files(ANN, doubtful))
    ann = log_in(site, "ann")
    assert site.apply(files(ANN, doubtful)) == "no changes\n"
    assert writable(ann) == ["pay/a"]
    site.apply(files(('value.team == ""', "policy", "pay"), doubtful))
    assert writable(ann) == []


def test_identities_are_restored(site: Site) -> None:
    rules = [("", kind, "${value.team}") for kind in ("service", "node")]
    site.apply(files(*rules))
    log_in(site, "job", team="Web")
    before = login_row(site, "job")
    site.apply(files())
    assert login_row(site, "job")["details"]["grants"]["nodes"] == []
    site.apply(files(*rules))
    assert login_row(site, "job") | {"modify_index": 0} == before | {"modify_index": 0}


def login_row(site: Site, accessor: str) -> dict[str, Any]:
    rows = json.loads(site.admin.stdout("acl", "token", "list", "-o", "json"))
    return dict(next(row for row in rows if row["accessor"] == accessor))


def test_login_without_grants_expires_unless_a_revert_restores_them(site: Site) -> None:
    site.apply(files(ANN))
    log_in(site, "ann")
    start, week = time.time_ns(), 7 * 86_400 * 10**9
    site.apply(files())
    assert start + week <= login_row(site, "ann")["details"]["expires"] <= time.time_ns() + week
    site.apply(files(ANN))
    assert not login_row(site, "ann")["details"]["expires"]


def test_login_that_lost_its_grants_outside_a_sync_expires(site: Site) -> None:
    site.apply(files(NOMAD))
    log_in(site, "job", team="pay")
    site.server.seed(acl.AclRemoveRole(login_row(site, "job")["details"]["roles"][0]))
    site.apply(files(NOMAD, without="tasks"))
    assert login_row(site, "job")["details"]["expires"]
    assert site.apply(files(NOMAD, without="tasks")) == "no changes\n"


def test_login_that_regained_its_grants_outside_a_sync_does_not_expire(site: Site) -> None:
    site.apply(files(ANN))
    log_in(site, "ann")
    site.apply(files())
    site.admin("acl", "token", "update", "ann", "--policy", "pay")
    site.apply(files(ANN))
    assert not login_row(site, "ann")["details"]["expires"]


def test_prune_refuses_to_strip_a_login_that_no_revert_could_restore(site: Site) -> None:
    site.apply(files(NOMAD))
    site.server.seed(acl.AclSetToken("old", hash_of("old"), grants=acl.Grants(("shop",)), method="ci"))
    assert "login old (ci): --prune deletes its policy shop" in site.apply(
        files(NOMAD, without="shop"), "--prune", status=2
    )
    site.apply(files(NOMAD, without="shop"), "--prune", "--revoke-logins")


def test_removed_rule_names_the_logins_that_keep_their_grants_until_they_expire(site: Site) -> None:
    site.apply(files(ANN, ttl="1h"))
    log_in(site, "ann")
    assert "until they expire" not in site.apply(files(ANN, BOB, ttl="1h"))
    assert "logins that keep their grants until they expire: 1;" in site.apply(files(BOB, ttl="1h"))


def test_login_during_a_sync_is_compared_after_the_last_write(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.apply(files(ANN, BOB))
    write, late = Link.write, []

    def after_a_login(link: Link, command: Any, kind: type) -> object:
        if isinstance(command, acl.AclRemoveBindingRule):
            late.append(log_in(site, "ann"))
        return write(link, command, kind)

    intercept_writes(monkeypatch, after_a_login)
    assert "login ann" in site.apply(files(BOB))
    assert writable(late[0]) == []


def test_logout_during_a_sync_does_not_fail_it(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.apply(files(ANN))
    log_in(site, "ann")
    write = Link.write

    def after_a_logout(link: Link, command: Any, kind: type) -> object:
        site.server.seed(AclDeleteToken("ann"))
        return write(link, command, kind)

    intercept_writes(monkeypatch, after_a_logout)
    assert "login ann" not in site.apply(files())


def test_interrupted_sync_has_removed_grants_before_it_deletes_a_denial(site: Site) -> None:
    site.apply(files(ANN, LIMIT))
    ann, write = log_in(site, "ann"), Link.write

    def failing(link: Link, command: Any, kind: type) -> object:
        result = write(link, command, kind)
        if isinstance(command, acl.AclRemovePolicy | AclDeletePolicy):
            raise OutcomeUnknownError("no reply")
        return result

    with pytest.MonkeyPatch.context() as patch:
        intercept_writes(patch, failing)
        site.apply(files(ANN, without="limit"), "--prune", status=7)
    assert writable(ann) == []


def test_rule_that_was_deleted_by_hand_applies_only_if_the_method_is_declared(site: Site) -> None:
    site.apply(files(ANN))
    ann = log_in(site, "ann")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logins, "changes", lambda *_, **__: [])  # as coordctl 0.10 does
        site.apply(files())
    assert site.apply(files(without="method")) == "no changes\n"
    site.sync(files(), status=8)
    site.apply(files())
    assert writable(ann) == []


def test_sync_does_not_strip_its_own_login(site: Site) -> None:
    admin = """[policy.admin]\nrules = 'acl = "write"'\n"""
    site.apply(admin + files(("", "policy", "admin")))
    site.admin = log_in(site, "job")
    assert "your own token" in site.apply(admin + files(), status=2)


def test_logins_without_claims_are_a_note_and_no_difference(site: Site) -> None:
    site.apply(files(ANN))
    site.server.seed(acl.AclSetToken("old", hash_of("old"), grants=acl.Grants(("pay",)), method="ci"))
    site.apply(files())
    output = site.sync(files())
    assert "no changes" in output
    assert "logins with neither an expiry nor claims: 1" in output
    assert login_row(site, "old")["policies"] == ["pay"]


def test_token_list_shows_the_claims_last_and_keeps_the_description(site: Site) -> None:
    site.apply(files(ANN))
    log_in(site, "ann", groups=["a", "b"])
    header, *rows = site.admin.stdout("acl", "token", "list").splitlines()
    assert header.split()[-1].lower() == "claims"
    assert any("token created via login" in row and row.endswith("user=ann groups=a,b") for row in rows)
    assert login_row(site, "ann")["details"]["claims"]["values"] == {"user": "ann", "team": ""}
