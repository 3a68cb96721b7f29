"""Which commands use a saved login, and what they say about it."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordd.messages.client import Error, Ok
from coordd.messages.command import AclDeleteToken
from coordd.messages.datacenter import Elsewhere
from coordd.messages.local import Reload
from coordd_cli.access.commands import login
from coordd_cli.core import saved_login as saved
from coordd_cli.core import settings
from coordd_cli.core.call import with_saved_login
from coordd_cli.core.layout import HEADER
from coordd_cli.core.settings import Resolved, resolve
from tests.support.oidc_provider import OidcProvider
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.sso.support import LOGIN, ROOT, Site, new_site

pytestmark = pytest.mark.processes

ADDRESS = "https://coord.example.com"
LINE = f'http = "{ADDRESS}"\n'
EXPIRED = "coordctl: your login has expired or was revoked\nLog in again: coordctl login\n"


def resolved_with(home: Path, options: Any = None, user: str = "", system: str = "", **variables: str) -> Resolved:
    (home / "user.toml").write_text(user)
    (home / "system.toml").write_text(system)
    return resolve(options or {}, variables, home / "user.toml", home / "system.toml")


@pytest.mark.parametrize(
    ("sources", "applies"),
    [
        ({"COORD_HTTP": ADDRESS}, True),
        ({"CONSUL_HTTP_ADDR": ADDRESS}, True),
        ({"user": LINE}, True),
        ({"options": {"agent": Path("/srv/agent.sock")}}, True),
        ({}, False),
        ({"COORD_AGENT": "/run/coordd/../coordd/agent.sock"}, False),
        ({"system": LINE}, True),
        ({"system": f"{HEADER}\n{LINE}"}, False),
        ({"user": f"{HEADER}\n{LINE}"}, False),
        ({"COORD_HTTP": ADDRESS, "COORD_DATACENTER": "b"}, False),
        ({"COORD_HTTP": ADDRESS, "CONSUL_HTTP_TOKEN": "a"}, False),
        ({"COORD_HTTP": ADDRESS, "system": 'token_file = "/a"'}, False),
        ({"COORD_HTTP": ADDRESS, "user": 'token = ""'}, False),
    ],
    ids=str,
)
def test_login_applies_to_a_named_destination_without_a_token(
    sources: dict[str, Any], applies: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolved, environ = resolved_with(tmp_path, **sources), {"HOME": str(tmp_path)}
    saved.prepare_directory(file := saved.login_file(resolved, environ))
    saved.write(file, "secret")
    assert (with_saved_login(resolved, environ).token_path == file) == applies
    monkeypatch.setattr(os, "geteuid", lambda: file.stat().st_uid + 1)
    assert with_saved_login(resolved, environ) == resolved


def test_each_destination_has_its_own_file(tmp_path: Path) -> None:
    def file_of(address: str) -> Path:
        return saved.login_file(resolved_with(tmp_path, COORD_HTTP=address), {"XDG_STATE_HOME": "/state"})

    assert {file_of(ADDRESS)} == set(map(file_of, (f"{ADDRESS}/", f"{ADDRESS}:443", "https://a:b@COORD.example.com")))
    others = (ADDRESS, f"{ADDRESS}:8443", f"{ADDRESS}/b", "coord.example.com", settings.DEFAULT_HTTP, "")
    assert len(set(map(file_of, others))) == len(others)
    assert file_of(ADDRESS).parent == Path("/state/coordd/logins")


@pytest.mark.parametrize(
    ("sources", "last_line"),
    [
        ({}, f"  {LINE.strip()}"),
        ({"user": 'agent = "/a"'}, "It must replace the setting agent there."),
        ({"COORD_AGENT": "/a"}, "That line has no effect while COORD_AGENT is set."),
        ({"user": HEADER}, f"  export COORD_HTTP={ADDRESS}"),
        ({"system": f"{HEADER}\n{LINE}"}, "  export COORD_TOKEN_FILE="),
    ],
    ids=str,
)
def test_login_says_how_to_select_its_address(
    sources: dict[str, Any], last_line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(login, "user_file", lambda environ: tmp_path / "user.toml")
    configured = resolved_with(tmp_path, **sources)
    file = saved.login_file(configured.with_http(ADDRESS), os.environ)
    assert login._usage_notes(configured, ADDRESS, file)[-1].startswith(last_line)


def test_other_cluster_never_gets_the_token(site: Site) -> None:
    site.user(*LOGIN)
    with new_site(site.provider, site.home) as other:
        assert "token: none given" in other.user("kv", "get", "color", status=4)
        assert set(other.cluster.tokens) == {""}
        other.set_up()
        other.user(*LOGIN)
        other.user("logout")
    assert site.user("kv", "get", "color") == "blue"


def test_other_token_outranks_the_login(site: Site) -> None:
    assert "warning: commands ignore this login while COORD_TOKEN names a token" in site.admin(*LOGIN)
    site.admin("kv", "put", "color", "red")
    assert "(token: saved login)" in site.user("kv", "put", "color", "red", status=4)


def test_revoked_login_does_not_become_anonymous(site: Site) -> None:
    shown = json.loads(site.user.stdout(*LOGIN, "-o", "json"))
    site.admin("acl", "default", "allow")
    site.cluster.seed(AclDeleteToken(shown["accessor"]))
    for cli in (site.user, site.cli(*site.cluster.option, COORD_TOKEN_FILE=shown["token_file"])):
        assert cli("kv", "get", "color", status=4) == cli("kv", "put", "a", "b", status=4) == EXPIRED
    assert "expired" in site.user("login", "--status", status=4)
    assert site.user("logout") == "logged out\n"


@pytest.mark.parametrize("content", [b"", b"\xff\xfe\xfd", b"two tokens"])
def test_damaged_login_does_not_become_anonymous(site: Site, content: bytes) -> None:
    site.admin("acl", "default", "allow")
    site.user(*LOGIN)
    (file,) = site.logins
    file.write_bytes(content)
    message, advice = site.user("kv", "get", "color", status=4).splitlines()
    assert (str(file) in message, advice) == (True, "Log in again: coordctl login")
    site.user("version")
    assert "stays valid" in site.user("logout", status=1)
    assert file.read_bytes() == content
    site.user(*LOGIN)
    assert site.user("kv", "get", "color") == "blue"


def test_denial_suggests_a_login_without_a_request_or_a_change_of_json(bare_site: Site) -> None:
    assert "coordctl login" in bare_site.user("kv", "get", "color", status=4)
    assert len(bare_site.cluster.seen) == 1
    assert "login" not in bare_site.user("kv", "get", "color", "-o", "json", status=4)


@pytest.fixture
def socket_site(provider: OidcProvider, short_dir: Path) -> Iterator[Site]:
    (short_dir / "coordd").mkdir()
    with new_site(provider, short_dir, short_dir / "coordd" / "agent.sock") as site:
        site.set_up()
        yield site


def test_default_socket_needs_an_export(socket_site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site = socket_site
    for module in ("coordd_cli.core.connect", "coordd_cli.core.saved_login"):  # this host may have a real agent
        monkeypatch.setattr(f"{module}.default_agent_socket", lambda environ: Path(site.cluster.option[1]))
    output = site.cli()(*LOGIN)
    (file,) = site.logins
    assert output.endswith(f"\n  export COORD_TOKEN_FILE={file}\n")
    for cli in (site.cli(), site.user):
        assert "token: none given" in cli("kv", "get", "color", status=4)
    exported = site.cli(COORD_TOKEN_FILE=str(file))
    assert len(exported.run(*LOGIN).stderr.splitlines()) == 3
    assert exported("kv", "get", "color") == "blue"
    assert "COORD_TOKEN_FILE still names" in exported("logout")
    exported(*LOGIN)


def test_login_stays_out_of_other_datacenters(site: Site) -> None:
    site.user(*LOGIN)
    (template := site.home / "in").write_text('{{ key "a@far" }}{{ service "consul@far" }}')
    exported = site.cli(*site.cluster.option, COORD_TOKEN_FILE=str(*site.logins))
    for cli in (site.user, exported):
        del site.cluster.seen[:], site.cluster.tokens[:]
        cli.run("template", "--consul", "--once", f"{template}:{site.home / 'out'}")
        cli.run("kv", "get", "a", "--datacenter", "far")
        sent = zip(site.cluster.seen, site.cluster.tokens, strict=True)
        assert {token for request, token in sent if isinstance(request, Elsewhere)} == {""}


def test_logout_warns_of_what_it_has_not_revoked(site: Site) -> None:
    site.user(*LOGIN)
    output = site.cli(COORD_TOKEN=ROOT)("logout", ADDRESS)
    assert ("coordctl logout ADDRESS" in output, "COORD_TOKEN names was not revoked" in output) == (True, True)


def test_search_for_a_login_survives_a_deleted_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (deleted := tmp_path / "deleted").mkdir()
    monkeypatch.chdir(deleted)
    deleted.rmdir()
    resolved = settings.resolve({}, {"COORD_TOKEN_FILE": "../token"}, tmp_path / "user", tmp_path / "system")
    assert with_saved_login(resolved, {}) == resolved


def test_requests_about_the_agent_omit_the_login(socket_site: Site) -> None:
    site, cluster = socket_site, socket_site.cluster
    site.user(*LOGIN)
    cluster.replies[Reload] = Ok(0, "")
    cluster.tokens.clear()
    (link := site.home / "token").symlink_to(*site.logins)
    for line in ("reload", "info", "services register web"):
        site.user.run(*line.split())
        site.cli(*cluster.option, COORD_TOKEN_FILE=str(*site.logins)).run(*line.split())
        site.cli(*cluster.option, COORD_TOKEN_FILE=str(link)).run(*line.split())
        site.cli(*cluster.option, COORD_TOKEN_FILE=str(*site.logins), XDG_STATE_HOME="/nowhere").run(*line.split())
    assert set(cluster.tokens) == {""}
    cluster.errors[Reload] = Error("denied", "permission denied")
    output = site.user("reload", status=4)
    assert ("token: none given" in output, "does not use your login" in output) == (True, True)
    site.admin("reload", status=4)
    assert cluster.tokens[-1] == ROOT


def test_command_without_a_saved_login_imports_nothing_for_it(tmp_path: Path) -> None:
    (tmp_path / "coordd" / "logins").mkdir(parents=True)
    command = [sys.executable, "-X", "importtime", "-m", "coordd_cli.main", "kv", "get", "a"]
    environment = {"XDG_STATE_HOME": str(tmp_path), "COORD_AGENT": str(tmp_path / "none.sock")}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert ("coordd_cli.core.connect" in done.stderr, ".sso" in done.stderr) == (True, False)
