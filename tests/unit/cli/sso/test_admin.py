"""`coordctl acl sso`."""

import json
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from coordd.access.claims import Identity
from coordd.access.logins import bound
from coordd.errors import ConfigError
from coordd.messages import acl
from coordd.messages.acl_query import AuthMethodInfo, AuthMethods, BindingRuleInfo, ListAuthMethods, ListRoles, Roles
from coordd.messages.client import Error
from coordd_cli.access.sso import groups
from tests.support.certificates import self_sign
from tests.support.oidc_provider import CLIENT_ID, GROUP, NAME, OMIT, oidc_provider
from tests.unit.cli.sso.support import LOGIN, READ_ONLY, Site
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

SSO = ("acl", "sso")
ODD = (
    "/web team",
    "web-team",
    "Developers",
    'a" or "b',
    "a\\",
    "\\u0061",
    "\\€",
    "`",
    "Büro 😀",
    "開発\u3000部",
    "Équipe\u00a0A",
    "برنامه\u200cنویس",
    "${value.x}",
    "-",
    "x" * 256,
)


def method_of(site: Site) -> AuthMethodInfo:
    (method,) = site.read(ListAuthMethods(), AuthMethods).methods
    return method


def roles_of(site: Site) -> dict[str, tuple[str, ...]]:
    return {role.name: role.grants.policies for role in site.read(ListRoles(), Roles).roles}


def shown(site: Site) -> dict[str, object]:
    return dict(json.loads(site.admin.stdout(*SSO, "show", "-o", "json")))


@given(st.text(max_size=8) | st.text('\\"`${}u0aA ä€😀', max_size=8))
@example("")
def test_selector_matches_exactly_its_group(group: str) -> None:
    try:
        groups.validate(group)
    except ConfigError:
        assert not (group.strip() and group.isprintable())
        return
    rule = BindingRuleInfo("id", "sso", "role", groups.role_name(group), groups.selector(group), "", 1, 1)
    others = {group.swapcase(), group.strip(), group[1:], f"{group}a", json.dumps(group)[1:-1], *ODD} - {group}
    assert bound([rule], Identity({}, {"groups": (group,)}), "").roles == (rule.bind_name,)
    assert bound([rule], Identity({}, {"groups": tuple(others)}), "").roles == ()


def test_group_that_is_an_address_needs_email_verified(site: Site) -> None:
    site.admin(*SSO, "setup", "--groups-claim", "email")
    site.admin(*SSO, "allow", NAME, "--management")
    site.provider.claims = {"email_verified": OMIT}
    assert "not verified" in site.user(*LOGIN, status=4)
    site.provider.claims = {}
    site.user(*LOGIN)


def test_wrong_issuer_is_explained(bare_site: Site) -> None:
    issuer = bare_site.provider.url
    done = bare_site.admin.run(*SSO, "setup", f"{issuer}/", "--client-id", CLIENT_ID)
    assert f"issuer is '{issuer}'; configure exactly that issuer" in done.stderr


def test_odd_groups_get_their_own_roles(site: Site) -> None:
    for group in ODD:
        role = json.loads(site.admin(*SSO, "allow", "-o", "json", "--policy", READ_ONLY, "--", group))["role"]
        site.provider.claims = {"groups": [group]}
        assert json.loads(site.user.stdout(*LOGIN, "-o", "json"))["roles"] == [role]
    assert len(roles_of(site)) == len(ODD) + 1
    site.admin(*SSO, "remove")
    assert roles_of(site) == {}


@pytest.mark.parametrize("group", [" ", "\u3000", "a\nb", "a\x9b", "a\u2028b", "\u202ea", "\udcff"], ids=ascii)
def test_invalid_group_is_refused(group: str, environment: dict[str, str]) -> None:
    assert "invalid group" in Cli(environment)(*SSO, "allow", group, "--management", status=2)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("http://id.invalid", "https"),
        ("https://id.invalid/?a", "query"),
        ("--client-id=", "--client-id"),
        *((f"--ttl {ttl}", "1m to 24h") for ttl in ("0", "8", "59s", "24h1s")),
        ("--ttl nan", "duration"),
        ('--scope a"b', "--scope"),
        ("--ca-file DIR/missing", "can't be read"),
        ("--ca-file DIR/key", "no certificate"),
        ("--ca-file DIR/invalid", "invalid certificate"),
        ("--ca-file DIR/bundle", "only the provider's CA"),
    ],
)
def test_invalid_setup_sends_nothing(arguments: str, message: str, environment: dict[str, str], tmp_path: Path) -> None:
    self_sign(tmp_path / "cert", tmp_path / "key", "ca", "localhost")
    (tmp_path / "bundle").write_text((tmp_path / "cert").read_text() * 200)
    (tmp_path / "invalid").write_text("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
    assert message in Cli(environment)(*SSO, "setup", *arguments.replace("DIR", str(tmp_path)).split(), status=2)


def test_commands_need_a_setup(bare_site: Site) -> None:
    assert "--client-id" in bare_site.admin(*SSO, "setup", bare_site.provider.url, status=2)
    for line in ("allow a --management", "disallow a", "show", "remove"):
        assert "acl sso setup" in bare_site.admin(*SSO, *line.split(), status=3)


def test_method_for_programs_is_untouched(bare_site: Site) -> None:
    site = bare_site
    site.cluster.seed(acl.AclSetMethod("sso", "jwt", config=json.dumps({"OIDCDiscoveryURL": site.provider.url})))
    site.cluster.seed(acl.AclSetRole(groups.id_of("a"), "sso-a", "a"))
    before = method_of(site), roles_of(site)
    assert "OIDCClientID" in site.admin(*SSO, "setup", site.provider.url, "--client-id", CLIENT_ID, status=1)
    for line in ("allow a --management", "disallow a", "show", "remove"):
        assert "OIDCClientID" in site.admin(*SSO, *line.split(), status=3)
    site.user(*LOGIN, status=3)
    assert (method_of(site), roles_of(site)) == before


def test_repeated_setup_keeps_what_it_does_not_name(bare_site: Site) -> None:
    site, url = bare_site, bare_site.provider.url
    config = {"JWKSURL": f"{url}/keys", "BoundIssuer": url, "OIDCClientID": "a", "ClaimMappings": {"b": "c"}}
    mappings = {"ListClaimMappings": {"teams": "teams"}}
    site.cluster.seed(acl.AclSetMethod("sso", "jwt", "text", "Name", 60_000, "global", json.dumps(config | mappings)))
    assert "--groups-claim" in site.admin(*SSO, "allow", GROUP, "--management", status=1)
    assert "already maps" in site.admin(*SSO, "setup", "--groups-claim", "teams", status=2)
    site.admin(*SSO, "setup", url, "--groups-claim", "g", "--scope", "a b", "--scope", "c", "--name-claim", "n")
    site.admin(*SSO, "setup", "--groups-claim", "/realm/roles", "--name-claim", "")
    method = method_of(site)
    assert (method.description, method.display_name, method.max_ttl_ms, method.locality) == (
        "text",
        "Name",
        60_000,
        "global",
    )
    changed = {"ListClaimMappings": {"teams": "teams", "/realm/roles": "groups"}, "OIDCScopes": ["a", "b", "c"]}
    assert json.loads(method.config) == config | changed
    with oidc_provider() as other:
        assert f"warning: logins from {url} stay valid" in site.admin(*SSO, "setup", other.url, "--ttl", "1d")
    assert not json.loads(method_of(site).config).keys() & {"JWKSURL", "BoundIssuer"}
    assert shown(site)["ttl"] == "24h0m0s"


def test_new_issuer_does_not_inherit_the_ca(bare_site: Site, tmp_path: Path) -> None:
    site = bare_site
    with oidc_provider(tmp_path) as secure:
        (tmp_path / "both").write_text(secure.ca_cert + (tmp_path / f"{secure.server_port}.key").read_text())
        site.admin(*SSO, "setup", secure.url, "--client-id", CLIENT_ID, "--ca-file", str(tmp_path / "both"))
        site.admin(*SSO, "setup", secure.url, "--ttl", "1m")
    assert json.loads(method_of(site).config)["OIDCDiscoveryCACert"] == secure.ca_cert
    assert "--ca-file" in site.admin(*SSO, "setup", site.provider.url, status=2)
    site.admin(*SSO, "setup", site.provider.url, "--ca-file", "")
    assert shown(site)["private_ca"] is False


def test_allow_and_disallow_affect_current_logins(site: Site) -> None:
    site.user(*LOGIN)
    assert site.admin(*SSO, "allow", GROUP, "--management") == f"group {GROUP} has {READ_ONLY}, global-management\n"
    assert "--policy" in site.admin(*SSO, "allow", GROUP, status=2)
    assert "no policy" in site.admin(*SSO, "allow", "other", "--policy", "missing", status=1)
    assert shown(site)["groups"] == [
        {"group": GROUP, "role": "sso-developers", "policies": [READ_ONLY, "global-management"]}
    ]
    assert "own login" in site.user(*SSO, "remove", status=1)
    site.user(*SSO, "disallow", GROUP)
    site.user("kv", "get", "color", status=4)
    site.user(*LOGIN, status=4)
    site.admin(*SSO, "disallow", GROUP, status=3)


def test_operators_roles_and_changes_are_kept(site: Site) -> None:
    site.cluster.seed(acl.AclSetRole("own", "sso-ops", "ops"))
    assert "sso-ops exists" in site.admin(*SSO, "allow", "ops", "--management", status=1)
    site.admin(*SSO, "disallow", "ops", status=3)
    grants = acl.Grants((READ_ONLY,), (acl.ServiceIdentity("web"),))
    site.cluster.seed(acl.AclSetRole(groups.id_of(GROUP), "renamed", "reworded", grants))
    assert "is not bound" in site.admin(*SSO, "show")
    site.admin(*SSO, "allow", GROUP, "--policy", READ_ONLY)
    assert site.read(ListRoles(groups.id_of(GROUP)), Roles).roles[0].grants == grants
    assert json.loads(site.user.stdout(*LOGIN, "-o", "json"))["roles"] == ["renamed"]
    site.admin(*SSO, "remove")
    assert roles_of(site) == {"sso-ops": ()}
    assert "expired" in site.user("kv", "get", "color", status=4)


def test_interrupted_removal_leaves_no_login_without_its_denying_role(site: Site) -> None:
    site.user(*LOGIN)
    site.cluster.errors[acl.AclRemoveRole] = Error("internal", "interrupted")
    site.admin(*SSO, "remove", status=1)
    assert "expired" in site.user("kv", "get", "color", status=4)


@pytest.mark.parametrize(
    ("line", "step"),
    [
        ("allow ops --management", acl.AclSetBindingRule),
        (f"disallow {GROUP}", acl.AclRemoveRole),
        ("remove", acl.AclRemoveRole),
        ("remove", acl.AclRemoveMethod),
    ],
)
@pytest.mark.parametrize("is_repeated", [True, False])
def test_interrupted_command_leaves_nothing_behind(site: Site, line: str, step: type, is_repeated: bool) -> None:
    site.cluster.errors[step] = Error("internal", "interrupted")
    site.admin(*SSO, *line.split(), status=1)
    site.cluster.errors.clear()
    if is_repeated and line != "remove":
        site.admin(*SSO, *line.split())
        assert "warning" not in site.admin(*SSO, "show")
    site.admin(*SSO, "remove")
    assert (roles_of(site), site.read(ListAuthMethods(), AuthMethods).methods) == ({}, ())
