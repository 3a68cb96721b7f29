"""`coordctl login` and `logout`, with a real leader and a minimal provider."""

import json
import socket
import stat
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from unittest.mock import DEFAULT, Mock
from urllib.parse import parse_qsl, urlsplit

import pytest

from coordd.errors import NoLeaderError
from coordd.messages.acl_query import Login, Sso
from coordd.messages.client import Error, ReadResult, ReplyBody, Written
from coordd.messages.command import AclDeleteToken
from coordd.messages.query import ListTokens, Tokens
from coordd_cli.access.sso import tokens
from tests.support import fork_server
from tests.support.oidc_provider import CASES, CLIENT_ID, NAME, OMIT, oidc_provider
from tests.unit.cli.sso.support import LOGIN, Site, browser, new_site, visit

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with oidc_provider() as provider, new_site(provider, tmp_path_factory.mktemp("home")) as site:
        site.set_up()
        with browser():
            site.user(*LOGIN)
        yield site


@pytest.fixture
def logged_in(shared_site: Site) -> Iterator[Site]:
    """Yield a site with exactly one login, which the test must keep."""
    shared_site.provider.reset()
    shared_site.cluster.alter = None
    shared_site.cluster.errors.clear()
    with browser():
        yield shared_site


def login_tokens(site: Site) -> list[str]:
    return [token.accessor for token in site.read(ListTokens(method="sso"), Tokens).tokens]


@pytest.mark.parametrize("name", CASES)
def test_provider_cases(logged_in: Site, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.server.requests.logins.key_cache.MIN_INTERVAL_S", 0.01)  # for the forged signature
    site, case = logged_in, CASES[name]
    files, before = site.logins, login_tokens(site)
    case.arrange(site.provider)
    output = site.user(*LOGIN, status=case.exit_code)
    assert case.message in output.splitlines()[-1]
    assert case.exit_code or f" {case.name}\n" in output
    assert not [secret for secret in site.provider.issued if secret in output]
    is_untouched = case.exit_code != 0
    assert (site.logins == files, login_tokens(site) == before) == (is_untouched, is_untouched)
    assert (len(site.logins), len(login_tokens(site))) == (1, 1)
    assert site.user("kv", "get", "color") == "blue"


def test_output_and_file(logged_in: Site) -> None:
    done = logged_in.user.run(*LOGIN, "-o", "json")
    ((file, content),) = logged_in.logins.items()
    shown = json.loads(done.stdout)
    assert list(shown) == ["name", "roles", "expires", "accessor", "token_file"]
    assert (shown["name"], shown["roles"], shown["token_file"]) == (NAME, ["sso-developers"], str(file))
    assert done.stderr.startswith(f"Logging in at {logged_in.provider.url}, as client {CLIENT_ID}. Open:\n")
    assert len(done.stderr.splitlines()) == 3
    assert content.strip() not in done.stdout + done.stderr
    assert [stat.S_IMODE(path.stat().st_mode) for path in (file, file.parent)] == [0o600, 0o700]
    assert json.loads(logged_in.user("login", "--status", "-o", "json")) == shown
    first, second = logged_in.provider.authorizations[-2:]
    assert all(first[name] != second[name] for name in ("state", "nonce", "code_challenge"))
    assert second["scope"] == "openid profile email groups"


@pytest.mark.parametrize("name", ["issuer", "authorization_endpoint", "token_endpoint", "scopes_supported"])
@pytest.mark.parametrize("value", [None, 7, [["S256"]], {"groups": 1}, "\x1b]0;title\x07"])
def test_odd_discovery_document_fails_closed(logged_in: Site, name: str, value: object) -> None:
    logged_in.provider.discovery = {name: value}
    assert "\x1b" not in logged_in.user(*LOGIN, status=4 if name == "scopes_supported" else 1)


@pytest.mark.parametrize(("error", "status"), [("access_denied", 4), ("invalid_scope", 1)])
def test_provider_error_is_escaped_and_short(logged_in: Site, error: str, status: int) -> None:
    logged_in.provider.callback = {"code": OMIT, "error": error, "error_description": "\x1b[2J" * 2000}
    message = logged_in.user(*LOGIN, status=status).splitlines()[-1]
    assert (error in message, "\x1b" in message, len(message) < 500) == (True, False, True)


def test_other_requests_do_not_end_the_wait(logged_in: Site) -> None:
    statuses: list[int] = []

    def meddle(url: str) -> None:
        asked = dict(parse_qsl(urlsplit(url).query))
        redirect, state = asked["redirect_uri"], asked["state"]
        address = "127.0.0.1", urlsplit(redirect).port or 0
        with ExitStack() as stack:
            for _ in range(40):  # more than the listener keeps open
                stack.enter_context(socket.create_connection(address)).sendall(b"GET /coordctl/call")
            queries = ("code=a&state=wrong", "error=a", "code=a&state=%C3%A4", f"state={state}")
            for target in (
                *(f"?{query}" for query in queries),
                f"?code=a&code=b&state={state}",
                f"x?code=a&state={state}",
            ):
                statuses.append(visit(redirect + target))
            statuses.append(visit(url))

    with browser(meddle):
        logged_in.user(*LOGIN)
    assert statuses == [*[404] * 6, 200]
    with pytest.raises(OSError, match="refused"):
        visit(logged_in.provider.authorizations[-1]["redirect_uri"])


def test_no_answer_times_out(logged_in: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_cli.access.sso.browser.WAIT_S", 0.01)
    with browser(lambda url: None):
        assert "has not answered" in logged_in.user(*LOGIN, status=124)


def test_busy_port_is_refused_before_the_browser_starts(logged_in: Site) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        output = logged_in.user("login", "--port", str(other.getsockname()[1]), status=1)
    assert ("--port" in output, "Open:" in output) == (True, False)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("http://coord.invalid", "https://"),
        ("u:secret@coord.invalid:8500", "https://"),
        ("--datacenter b", "datacenter"),
    ],
)
@pytest.mark.parametrize("verb", [LOGIN, ("logout",)])
def test_unsafe_destination_is_refused(logged_in: Site, verb: tuple[str, ...], arguments: str, message: str) -> None:
    logged_in.cluster.seen.clear()
    output = logged_in.cli(COORD_SERVERS=logged_in.cluster.option[1])(*verb, *arguments.split(), status=2)
    assert (message in output, "secret" in output, logged_in.cluster.seen) == (True, False, [])


def test_two_destinations_are_refused(logged_in: Site) -> None:
    assert "only one" in logged_in.user(*LOGIN, "https://coord.invalid", status=2)


def test_missing_home_is_reported(logged_in: Site) -> None:
    assert "HOME" in logged_in.cli(*logged_in.cluster.option, HOME="")(*LOGIN, status=2)


@pytest.mark.parametrize("code", ["outcome-unknown", "conflict"])
def test_lost_reply_is_recovered(logged_in: Site, code: str) -> None:
    """The conflict is what the client library's own retry gets. The reply to the revocation is lost too."""
    before = login_tokens(logged_in)
    logged_in.cluster.alter = lambda reply: Error(code, "lost") if isinstance(reply, Written) else reply
    assert "warning" not in logged_in.user(*LOGIN)
    logged_in.cluster.alter = None
    assert len(after := login_tokens(logged_in)) == 1
    assert after != before
    assert logged_in.user("kv", "get", "color") == "blue"


def test_lost_request_is_repeated(logged_in: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_cli.access.sso.tokens._RETRY_S", 0)
    cluster, files = logged_in.cluster, logged_in.logins
    cluster.errors[Login] = Error("outcome-unknown", "lost")
    logged_in.user(*LOGIN, status=7)
    assert logged_in.logins == files

    def recover(reply: ReplyBody) -> ReplyBody:
        if isinstance(reply, Error):
            cluster.errors.clear()
        return reply

    cluster.alter = recover
    logged_in.user(*LOGIN)
    assert len(login_tokens(logged_in)) == 1


def test_retry_conflicts_with_its_first_attempt(logged_in: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first attempt takes effect, but its token can't be read."""
    monkeypatch.setattr("coordd_cli.access.sso.tokens._RETRY_S", 0)
    find, replies = Mock(wraps=tokens.find, side_effect=chain([NoLeaderError()], repeat(DEFAULT))), list[ReplyBody]()
    monkeypatch.setattr(tokens, "find", find)

    def record(reply: ReplyBody) -> ReplyBody:
        replies.append(reply)
        return reply

    logged_in.cluster.alter = record
    logged_in.user(*LOGIN)
    assert [reply.code for reply in replies if isinstance(reply, Error)] == ["conflict"]
    assert len(login_tokens(logged_in)) == 1


def test_issuer_without_https_is_refused(logged_in: Site) -> None:
    value = Sso("http://id.invalid", CLIENT_ID)
    logged_in.cluster.alter = lambda reply: ReadResult(1, value) if isinstance(reply, ReadResult) else reply
    assert "https" in logged_in.user(*LOGIN, status=1)


def test_cluster_without_browser_login(bare_site: Site) -> None:
    assert "acl sso setup" in bare_site.user(*LOGIN, status=3)
    assert "not logged in" in bare_site.user("login", "--status", status=4)
    assert not list(bare_site.home.iterdir())


def test_unreachable_provider(site: Site) -> None:
    site.provider.shutdown()
    site.provider.server_close()
    assert "refused" in site.user(*LOGIN, status=1)


def test_logout_deletes_the_file_only_after_the_revocation(site: Site) -> None:
    site.user(*LOGIN)
    site.cluster.errors[AclDeleteToken] = Error("internal", "failed")
    site.user("logout", status=1)
    assert site.user("kv", "get", "color") == "blue"
    site.cluster.errors.clear()
    assert site.user("logout") == "logged out\n"
    assert (site.logins, login_tokens(site)) == ({}, [])
    assert site.user("logout") == "you were not logged in\n"


def test_only_https_to_the_provider_uses_a_proxy(site: Site, tmp_path: Path) -> None:
    with oidc_provider() as proxy, oidc_provider(tmp_path) as secure:
        site.cli(*site.cluster.option, http_proxy=proxy.url, https_proxy=proxy.url, all_proxy=proxy.url)(*LOGIN)
        (tmp_path / "ca.pem").write_text(secure.ca_cert)
        site.admin("acl", "sso", "setup", secure.url, "--ca-file", str(tmp_path / "ca.pem"))
        with browser(partial(visit, ca_cert=secure.ca_cert)):
            site.cli(*site.cluster.option, http_proxy=proxy.url)(*LOGIN)
        assert proxy.requests == []
        # This needs its own process, because Python 3.11 leaks the socket of a refused tunnel.
        environment = site.cli(HTTPS_PROXY=proxy.url).environment
        assert (
            "Tunnel connection failed"
            in fork_server.run("coordctl", [*site.cluster.option, *LOGIN], environment).stderr
        )


def test_provider_with_an_unknown_ca_is_refused(logged_in: Site, tmp_path: Path) -> None:
    with oidc_provider(tmp_path) as secure:
        logged_in.provider.discovery = {"token_endpoint": f"{secure.url}/token"}
        assert "certificate verify failed" in logged_in.user(*LOGIN, status=1).lower().replace("_", " ")
        assert secure.requests == []
