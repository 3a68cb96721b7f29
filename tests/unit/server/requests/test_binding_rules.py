"""A login with any number of binding rules is spread over iterations of the loop."""

import json
import uuid
from typing import Any

import pytest

from coordd.access import logins
from coordd.access.jwks import parse_keys
from coordd.expressions.filters import selects
from coordd.messages import command as c
from coordd.messages.acl import AclConfigure, AclSetBindingRule, AclSetMethod, AclSetRole, BindType, Grants
from coordd.messages.acl_query import Login
from coordd.server.requests.logins import bindings
from tests.support.identity_provider import Signer, jwks
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer, RequestHarness, run_until
from tests.unit.server.acl_setup import ROOT, hashed, secured

pytestmark = pytest.mark.slow


DENIES = '{"node_prefix": {"": "deny"}}'
"""It restricts a service identity."""
SIGNER = Signer("key")
METHOD = AclSetMethod(
    "sso", "jwt", config=json.dumps({"JWKSURL": "https://sso.invalid", "ClaimMappings": {"team": "team"}})
)


@pytest.fixture
def sso(make_server: MakeServer) -> RequestHarness:
    server = secured(make_server)
    server.send(write(METHOD), token=ROOT)
    run_until(server, lambda: bool(server.key_fetches))
    server.key_fetches[-1].set_result(parse_keys(jwks(SIGNER)))
    server.advance(0.1)
    return server


def add_rules(server: RequestHarness, *selectors: str) -> None:
    for number, selector in enumerate(selectors):
        server.write_all(AclSetBindingRule(f"r{number:03}", "sso", "service", f"s{number}", selector), token=ROOT)


def login(team: str | None) -> Login:
    return Login("sso", SIGNER.token(team=team).encode(), str(uuid.uuid4()), hashed("secret"))


def writable_services(server: RequestHarness) -> list[int]:
    identity = server.node.machine.authorizer("secret")
    assert identity is not None
    return [number for number in range(40) if identity[1].allows("service", f"s{number}", "write")]


@pytest.mark.parametrize(
    ("other", "per_step"),
    [("value.team == b", 2), ("value.team matches `b`", 64), ("value.team == " + "b" * 3000, 64)],
    ids=["many", "patterns", "long"],
)
def test_each_iteration_evaluates_few_selectors(
    sso: RequestHarness, monkeypatch: pytest.MonkeyPatch, other: str, per_step: int
) -> None:
    monkeypatch.setattr(bindings, "_RULES_PER_STEP", per_step)
    add_rules(sso, "value.team == a", *[other] * 20, "value.team == a")
    counts: list[int] = []

    def counted(*arguments: Any) -> bool:
        counts[-1] += 1
        return selects(*arguments)

    monkeypatch.setattr(logins, "selects", counted)
    request = sso.enqueue(login("a"))
    for _ in range(22):
        counts.append(0)
        sso.run_once()
    sso.run()
    assert sum(counts) == 22
    assert max(counts) <= 8  # an iteration has several time slices
    assert sso.codes(request) == ["Written"]
    assert writable_services(sso) == [0, 21]


def test_login_starts_over_if_its_method_changes(sso: RequestHarness) -> None:
    add_rules(sso, "value.team == a", *["value.team matches `b`"] * 30, "")
    request = sso.enqueue(login("a"))
    sso.run_once()
    sso.write_all(AclSetMethod("sso", "jwt", config=json.dumps({"JWKSURL": "https://sso.invalid"})), token=ROOT)
    assert sso.codes(request) == ["Written"]
    assert writable_services(sso) == [31]


def test_skipped_rule_is_logged(sso: RequestHarness) -> None:
    add_rules(sso, "value.team matches `^(a|aa)+$`", "")
    assert sso.codes(sso.send(login("a" * 100 + "b"))) == ["Written"]
    assert writable_services(sso) == [1]
    assert sso.log.lines.count(("warning", "skipped binding rules")) == 1


@pytest.mark.parametrize("bind_type", ["policy", "role"])
def test_skipped_rule_that_might_deny_refuses_the_login(sso: RequestHarness, bind_type: BindType) -> None:
    add_rules(sso, *[""] * 70)  # more than one step
    sso.write_all(AclSetBindingRule("a", "sso", bind_type, "no", "value.team not matches `^(a|aa)+$`"), token=ROOT)
    assert sso.codes(sso.send(login("a" * 100 + "b"))) == ["denied"]


@pytest.mark.parametrize("bind_type", ["policy", "role"])
@pytest.mark.parametrize(
    ("stored", "team", "code"),
    [
        ("admin", "ADMIN", "denied"),
        ("Admin", "admin", "denied"),
        ("Admin", "Admin", "Written"),
        ("admin", "OTHER", "Written"),
    ],
)
def test_name_in_another_case_is_neither_bound_nor_left_out(
    sso: RequestHarness, bind_type: BindType, stored: str, team: str, code: str
) -> None:
    add_rules(sso, "")
    role = AclSetRole("id", stored, grants=Grants((stored,)))
    sso.write_all(
        c.AclPutPolicy(stored, DENIES),
        role,
        AclSetBindingRule("link", "sso", bind_type, "${value.team}"),
        token=ROOT,
    )
    assert sso.codes(sso.send(login(team))) == [code]


def test_role_named_global_management_is_not_bound(sso: RequestHarness) -> None:
    rule = AclSetBindingRule("link", "sso", "role", "${value.team}")
    sso.write_all(AclSetRole("id", "global-management"), rule, token=ROOT)
    assert sso.codes(sso.send(login("global-management"))) == ["denied"]


@pytest.mark.parametrize(("team", "code"), [("", "denied"), ("a b", "Written"), ("a/b", "Written")])
def test_policy_that_a_claim_may_not_name_is_not_left_out_silently(sso: RequestHarness, team: str, code: str) -> None:
    add_rules(sso, "")
    sso.write_all(
        c.AclPutPolicy("no-", DENIES),
        AclSetBindingRule("deny", "sso", "policy", "no-${value.team}"),
        token=ROOT,
    )
    assert sso.codes(sso.send(login(team))) == [code]


@pytest.mark.parametrize(("count", "code"), [(64, "Written"), (65, "denied")])
def test_number_of_doubtful_links_is_bounded(sso: RequestHarness, count: int, code: str) -> None:
    add_rules(sso, "", *['value.team == ""'] * count)
    assert sso.codes(sso.send(login(None))) == [code]


@pytest.mark.parametrize(("roles", "code"), [(4, "Written"), (5, "denied")])
def test_rules_of_doubtful_links_are_bounded_with_their_repetitions(sso: RequestHarness, roles: int, code: str) -> None:
    add_rules(sso, "")
    sso.write_all(c.AclPutPolicy("shared", DENIES.ljust(60_000)), token=ROOT)
    for name in map(str, range(roles)):
        rule = AclSetBindingRule(name, "sso", "role", name, 'value.team == ""')
        sso.write_all(AclSetRole(f"id{name}", name, grants=Grants(("shared",))), rule, token=ROOT)
    assert sso.codes(sso.send(login(None))) == [code]


def test_skipped_identity_refuses_the_login_if_it_would_restrict(sso: RequestHarness) -> None:
    """If the default is to allow, an identity lets a token only read other services."""
    add_rules(sso, "value.team matches `^(a|aa)+$`")
    rule = AclSetBindingRule("link", "sso", "policy", "empty")
    sso.write_all(AclConfigure("allow"), c.AclPutPolicy("empty", "{}"), rule, token=ROOT)
    assert sso.codes(sso.send(login("a" * 100 + "b"))) == ["denied"]


def test_login_does_not_read_the_rules_of_its_policies(sso: RequestHarness) -> None:
    sso.write_all(c.AclPutPolicy("large", '{"service": {"s7": "write"}}'.ljust(1_000_000)), token=ROOT)
    for name in ("large", "missing"):
        sso.write_all(AclSetBindingRule(name, "sso", "policy", name), token=ROOT)
    meter, request = sso.node.machine.meter, sso.enqueue(login("a"))
    before = meter.used
    sso.run_once()
    assert meter.used - before < 1_000
    sso.run()
    assert (sso.codes(request), writable_services(sso)) == (["Written"], [7])
