"""Tests the browser login of the web UI against a minimal OpenID Connect provider."""

import json
import urllib.error
import urllib.request
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from coordd.access.sealing import hash_of
from coordd.access.sso import nonce_of
from tests.e2e.ui.browser import HOSTILE, DevCluster, Page, dev
from tests.support.identity_provider import DISCOVERY_PATH, identity_provider, response
from tests.support.nginx import proxy, serving
from tests.support.oidc_provider import CASES, CLIENT_ID, GROUP, NAME, OMIT, OidcProvider, oidc_provider
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]

VIEW = "keys?begin=conf"
METHOD_PATH = "/v1/acl/auth-method/sso"
EXPIRED = "There is no such token, or it has expired."
EXPIRABLE_TIMEOUTS = "window.timeouts = new AbortController(); AbortSignal.timeout = () => timeouts.signal"


def method(provider: OidcProvider, **changes: Any) -> dict[str, Any]:
    config = {"OIDCDiscoveryURL": provider.url, "OIDCClientID": CLIENT_ID, "ListClaimMappings": {"groups": "groups"}}
    config |= {"JWTSupportedAlgs": [provider.signer.algorithm]} | changes
    config = {name: value for name, value in config.items() if value is not OMIT}
    return {"Name": "sso", "Type": "jwt", "MaxTokenTTL": "8h", "Config": config}


@pytest.fixture(scope="module")
def provider() -> Iterator[OidcProvider]:
    with oidc_provider() as started:
        yield started


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, provider: OidcProvider) -> Iterator[DevCluster]:
    with dev(tmp_path_factory.mktemp("dev")) as started:
        started.put("/v1/kv/config/color", "red")
        started.bootstrap_acls()
        started.put("/v1/acl/policy", {"Name": "keys", "Rules": 'key_prefix "" { policy = "write" }'})
        started.put("/v1/acl/role", {"Name": GROUP, "Policies": [{"Name": "keys"}]})
        started.put("/v1/acl/auth-method", method(provider))
        rule = {"AuthMethod": "sso", "Selector": f'"{GROUP}" in list.groups', "BindType": "role", "BindName": GROUP}
        started.put("/v1/acl/binding-rule", rule)
        yield started


@pytest.fixture
def page(driver: webdriver.Chrome, cluster: DevCluster, provider: OidcProvider) -> Iterator[Page]:
    """Yield a page whose tab has no token."""
    provider.reset()
    page = Page(driver, cluster.page)
    driver.get(f"{cluster.page}icon.svg")
    driver.execute_script("sessionStorage.clear()")
    yield page
    assert [line for line in page.console_errors() if "blocked by CORS policy" not in line] == []


@contextmanager
def changed_method(cluster: DevCluster, provider: OidcProvider, **changes: Any) -> Iterator[None]:
    cluster.put(METHOD_PATH, method(provider, **changes))
    try:
        yield
    finally:
        cluster.put(METHOD_PATH, method(provider))


@contextmanager
def injected(page: Page, script: str) -> Iterator[None]:
    """Run a script at the start of each document."""
    added = page.driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": script})
    try:
        yield
    finally:
        page.driver.execute_cdp_cmd("Page.removeScriptToEvaluateOnNewDocument", added)


@contextmanager
def new_tab(page: Page) -> Iterator[str]:
    first = page.driver.current_window_handle
    page.driver.switch_to.new_window("tab")
    second = page.driver.current_window_handle
    try:
        yield second
    finally:
        page.driver.switch_to.window(second)
        page.driver.close()
        page.driver.switch_to.window(first)


def text_of(page: Page, selector: str) -> str:
    """Return an element's visible text in one step, which is safe while the browser navigates."""
    script = (
        "const found = document.querySelector(arguments[0]); return found?.checkVisibility() ? found.innerText : ''"
    )
    return str(page.driver.execute_script(script, selector))


def storage(page: Page) -> dict[str, str]:
    return dict(page.driver.execute_script("return {...sessionStorage}"))


def secret_of(page: Page) -> str:
    return storage(page).get("coordd-token", "")


def set_secret(page: Page, secret: str) -> None:
    page.driver.execute_script("sessionStorage.setItem('coordd-token', arguments[0])", secret)


def own_token(cluster: DevCluster, secret: str) -> dict[str, Any] | None:
    url = f"{cluster.page.removesuffix('/ui/')}/v1/acl/token/self"
    request = urllib.request.Request(url, headers={"X-Consul-Token": secret})
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as reply:
            return dict(json.load(reply))
    except urllib.error.HTTPError as error:
        error.close()
        if error.status != 403:
            raise
        return None


def expire(cluster: DevCluster, secret: str) -> None:
    token = own_token(cluster, secret)
    assert token is not None
    cluster.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")


def open_token_dialog(page: Page) -> None:
    page.driver.execute_script("document.querySelector('dialog') ?? document.getElementById('token').click()")


def click_log_in(page: Page, where: str) -> str:
    """Click "Log in", and return the error message, or "" once the UI is back with a new token."""
    earlier = secret_of(page)
    xpath = f"//*[@id='{where}' or self::{where}]//button[.='Log in']"
    button = page.driver.find_element(By.XPATH, xpath)
    wait_for(button.is_displayed, "the button")
    button.click()
    return outcome(page, earlier)


def outcome(page: Page, earlier: str = "") -> str:
    wait_for(
        lambda: text_of(page, "#retry") or (text_of(page, "#token") and secret_of(page) != earlier),
        "the end of the login",
    )
    return text_of(page, "#state") if text_of(page, "#retry") else ""


def log_in(page: Page, view: str = VIEW) -> str:
    page.open(view)
    if "coordd-token" not in storage(page):
        page.wait_for_text("requires a token", where="dialog")
    open_token_dialog(page)
    return click_log_in(page, "dialog")


@pytest.mark.parametrize("name", CASES)
def test_provider_behaviour(page: Page, cluster: DevCluster, provider: OidcProvider, name: str) -> None:
    """A failed login must leave the earlier token in place, and no login may keep anything of the provider's."""
    case = CASES[name]
    case.arrange(provider)
    provider.requests.clear()
    set_secret(page, cluster.token)
    error = log_in(page)
    if case.exit_code:
        assert error.startswith("The login failed: ")
        assert case.message in error
        assert page.driver.current_url == f"{cluster.page}login.html"
        assert storage(page) == {"coordd-token": cluster.token, "coordd-view": f"#/{VIEW}"}
    else:
        assert error == ""
        page.wait_for_text(case.name, where="#token")
        assert page.driver.current_url == f"{cluster.page}#/{VIEW}"
        assert list(storage(page)) == ["coordd-token"]
    if provider.redirected_path:
        assert "redirect" in error
        assert sum(path.startswith(provider.redirected_path) for path in provider.requests) == 1


ODD_DISCOVERY = [
    ({"issuer": None}, "issuer"),
    ({"authorization_endpoint": OMIT}, "authorization_endpoint must be an https URL"),
    ({"authorization_endpoint": ["https://id.invalid/"]}, "authorization_endpoint must be an https URL"),
    ({"token_endpoint": {"toString": 1}}, "token_endpoint must be an https URL"),
    ({"token_endpoint": "/token"}, "token_endpoint must be an https URL"),
    ({"token_endpoint": "https://user@id.invalid/token"}, "token_endpoint must be an https URL"),
    ({"code_challenge_methods_supported": {"S256": True}}, "S256"),
    ({"code_challenge_methods_supported": []}, "S256"),
    ({"padding": "x" * 2**20}, "more than 1048576 bytes"),
]


def test_odd_discovery_document_fails_before_the_authorization(page: Page, provider: OidcProvider) -> None:
    provider.authorizations.clear()
    for provider.discovery, message in ODD_DISCOVERY:
        page.driver.get(f"{page.address}login.html")
        assert message in outcome(page)
    assert provider.authorizations == []


def test_odd_or_missing_discovery_response_is_reported(page: Page, cluster: DevCluster, provider: OidcProvider) -> None:
    def with_cors(status: int, body: bytes) -> bytes:
        return response(status, body).replace(b"\r\n", b"\r\nAccess-Control-Allow-Origin: *\r\n", 1)

    with identity_provider() as odd:

        def stalled() -> Iterator[bytes]:
            yield with_cors(200, b"{}")[:-1]
            odd.closed.wait(TIMEOUT_S)

        settings = {"OIDCDiscoveryURL": OMIT, "BoundIssuer": odd.url, "JWKSURL": f"{provider.url}/keys"}
        with changed_method(cluster, provider, **settings):
            for odd.routes[DISCOVERY_PATH], message in (
                *((with_cors(200, body), "no JSON object") for body in (b"null", b"[]", b"7", b"<html>", b"")),
                (with_cors(503, b"<html>"), "status 503"),
            ):
                page.driver.get(f"{page.address}login.html")
                assert message in outcome(page)
            odd.routes[DISCOVERY_PATH] = stalled
            with injected(page, EXPIRABLE_TIMEOUTS):
                odd.requests.clear()
                page.driver.get(f"{page.address}login.html")
                wait_for(lambda: odd.requests, "the request")
                page.driver.execute_script("timeouts.abort()")
                assert "did not answer in time" in outcome(page)


def test_request_has_the_nonce_of_the_secret_and_fresh_values(page: Page, provider: OidcProvider) -> None:
    for _ in range(2):
        assert log_in(page) == ""
        assert provider.authorizations[-1]["nonce"] == nonce_of(hash_of(secret_of(page)))
        assert uuid.UUID(secret_of(page)).version == 4
    first, second = provider.authorizations[-2:]
    assert {name for name in first if first[name] != second[name]} == {"state", "nonce", "code_challenge"}


def test_history_has_no_code(page: Page, provider: OidcProvider) -> None:
    for provider.claims in ({}, {"groups": []}):
        provider.issued.clear()
        log_in(page)
        assert provider.issued[0] not in json.dumps(page.driver.execute_cdp_cmd("Page.getNavigationHistory", {}))


@pytest.mark.parametrize(
    ("configured", "advertised", "expected"),
    [
        (OMIT, ["groups", "offline_access", "email", 7], "openid email groups"),
        (OMIT, OMIT, "openid profile email"),
        (OMIT, "groups", "openid profile email"),
        (["roles", "openid"], ["openid", "email"], "openid roles"),
    ],
)
def test_scopes(
    page: Page, cluster: DevCluster, provider: OidcProvider, configured: object, advertised: object, expected: str
) -> None:
    provider.discovery = {"scopes_supported": advertised}
    with changed_method(cluster, provider, OIDCScopes=configured):
        log_in(page)
    assert provider.authorizations[-1]["scope"] == expected


def test_missing_cors_is_explained_and_a_retry_returns_to_the_view(page: Page, provider: OidcProvider) -> None:
    provider.has_cors = False
    assert f"does not allow the origin {page.address.removesuffix('/ui/')} (CORS)" in log_in(page)
    assert page.driver.find_element(By.ID, "back").get_attribute("href") == f"{page.address}#/{VIEW}"
    provider.has_cors = True
    page.click("Try again")
    wait_for(lambda: text_of(page, "#token") == NAME, "the login")
    assert page.driver.current_url == f"{page.address}#/{VIEW}"


def test_endpoints_may_be_on_another_host_and_have_a_query(page: Page, provider: OidcProvider) -> None:
    other = provider.url.replace("127.0.0.1", "localhost")
    provider.discovery = {"token_endpoint": f"{other}/token", "authorization_endpoint": f"{other}/authorize?tenant=a"}
    assert log_in(page) == ""
    assert provider.authorizations[-1]["tenant"] == "a"


def test_text_of_the_provider_stays_text(page: Page, provider: OidcProvider) -> None:
    provider.callback = {"error": "access_denied", "error_description": HOSTILE + "x" * 2000}
    error = log_in(page)
    assert HOSTILE in error
    assert len(error) < 500
    provider.callback, provider.claims = {}, {"email": HOSTILE}
    assert log_in(page) == ""
    page.wait_for_text(HOSTILE, where="#token")
    open_token_dialog(page)
    page.wait_for_text(f"You are logged in as {HOSTILE} until", where="dialog")


def test_state_must_match_and_works_once(page: Page, provider: OidcProvider) -> None:
    def redirect(parameters: str) -> str:
        earlier = secret_of(page)
        page.driver.get(f"{page.address}login.html?{parameters}")
        return outcome(page, earlier)

    def begin() -> str:
        """Return the parameters of the redirect that the tab still waits for."""
        assert "wrong or used state" in log_in(page)
        return urlencode(
            {"code": provider.issued[-1], "state": provider.authorizations[-1]["state"], "iss": provider.url}
        )

    provider.requests.clear()
    provider.callback = {"state": OMIT}
    assert "repeats the parameter state" in redirect(f"{begin()}&state=other")
    provider.callback = {"state": "wrong"}
    right = begin()
    assert "/token" not in provider.requests
    assert redirect(right) == ""
    secret = secret_of(page)
    assert "wrong or used state" in redirect(right)
    assert (provider.requests.count("/token"), secret_of(page)) == (1, secret)


@pytest.mark.parametrize(
    ("post", "error"),
    [
        ("await send(); throw new TypeError()", ""),
        ("await send(); return new Response('', {status: 504})", ""),
        ("await send(); return send()", ""),
        ("throw new TypeError()", "The login failed: the agent did not answer"),
    ],
    ids=["lost response", "proxy's timeout", "repeated request", "lost request"],
)
def test_own_token_shows_an_unknown_outcome(page: Page, post: str, error: str) -> None:
    script = f"""const realFetch = fetch;
    window.fetch = async (url, options) => {{
      const send = () => realFetch(url, options);
      if (url === "../v1/coordd/login" && options.method === "POST") {{ {post}; }}
      return send();
    }};"""
    with injected(page, script):
        assert log_in(page) == error
    assert bool(secret_of(page)) == (not error)


@pytest.mark.needs("nginx")
def test_login_works_below_a_proxy_path(page: Page, provider: OidcProvider, tmp_path: Path) -> None:
    with proxy(tmp_path, page.address) as url:
        assert log_in(Page(page.driver, f"{url}/ui/")) == ""
        assert provider.authorizations[-1]["redirect_uri"] == f"{url}/ui/login.html"
        assert page.driver.current_url == f"{url}/ui/#/{VIEW}"
        page.wait_for_text("config/")


@pytest.mark.needs("nginx")
def test_plain_http_to_another_host_is_refused_before_any_request(page: Page, tmp_path: Path) -> None:
    """The UI takes only 127.0.0.1 for this host, so 127.0.0.2 stands for another."""
    host = f"127.0.0.2:{own_ports(1)[0]}"
    forward = f"proxy_pass {page.address.removesuffix('/ui/')}; proxy_set_header Host $http_host;"
    with (
        serving(tmp_path, f"listen {host}; location / {{ {forward} }}"),
        injected(page, "window.requests = []; window.fetch = (url) => requests.push(url)"),
    ):
        page.driver.get(f"http://{host}/ui/login.html")
        assert "the address of the web UI must be an https URL" in outcome(page)
        assert page.driver.execute_script("return requests") == []


def test_tab_with_an_expired_token_adopts_a_new_login(page: Page, cluster: DevCluster) -> None:
    assert log_in(page, "keys/config/color") == ""
    page.wait_for_text("Changed at index")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys(" draft")
    first, expired = page.driver.current_window_handle, secret_of(page)
    with new_tab(page):
        page.open("keys")
        page.wait_for_text(NAME, where="#token")
        expire(cluster, expired)
        page.wait_for_text(EXPIRED, "Log in", where="#state")
        wait_for(lambda: NAME not in page.text("#token"), "the name to disappear")
        assert click_log_in(page, "state") == ""
        renewed = secret_of(page)
        page.driver.switch_to.window(first)
        wait_for(lambda: secret_of(page) == renewed, "the new token")
        page.wait_for_text("Restored your unsaved draft")
        page.wait_for_text(NAME, where="#token")
        assert page.text("#state") == ""
        page.driver.find_element(By.TAG_NAME, "textarea").send_keys(Keys.BACKSPACE * len(" draft"))


def test_new_login_leaves_a_live_token_of_another_tab_alone(page: Page, cluster: DevCluster) -> None:
    assert log_in(page) == ""
    page.wait_for_text(NAME, where="#token")
    first, earlier = page.driver.current_window_handle, secret_of(page)
    page.driver.execute_script("performance.clearResourceTimings()")
    with new_tab(page):
        page.open(VIEW)
        page.wait_for_text(NAME, where="#token")
        assert log_in(page) == ""
        page.driver.switch_to.window(first)
        script = "return performance.getEntriesByType('resource').some(({name}) => name.endsWith('/token/self'))"
        wait_for(lambda: page.driver.execute_script(script), "the check of the tab's token")
        page.go("keys/config/")
        page.wait_for_text("color")
        assert secret_of(page) == earlier
    assert own_token(cluster, earlier) is not None


def test_logout_revokes_the_token_or_reports_a_failure(page: Page, cluster: DevCluster) -> None:
    assert log_in(page) == ""
    page.wait_for_text(NAME, where="#token")
    secret = secret_of(page)
    page.driver.set_network_conditions(offline=True, latency=0, throughput=0)
    try:
        open_token_dialog(page)
        page.click("Log out")
        page.wait_for_text("The logout failed", where="dialog")
    finally:
        page.driver.delete_network_conditions()
    assert secret_of(page) == secret
    assert own_token(cluster, secret) is not None
    page.click("Log out")
    wait_for(lambda: page.text("#token") == "Token", "the logout")
    assert (secret_of(page), own_token(cluster, secret), page.text("dialog")) == ("", None, "")


def test_logout_ends_the_drafts_and_views_of_every_tab(page: Page) -> None:
    view = "keys/config/color"

    def values() -> list[str]:
        return list(page.driver.execute_script("return [...document.querySelectorAll('textarea')].map((a) => a.value)"))

    def type_draft() -> None:
        page.wait_for_text("Changed at index")
        page.driver.find_element(By.TAG_NAME, "textarea").send_keys(" draft")

    assert log_in(page, view) == ""
    type_draft()
    page.open_dialog("Delete…")
    first = page.driver.current_window_handle
    with new_tab(page) as second:
        page.open(view)
        type_draft()
        secret = secret_of(page)
        open_token_dialog(page)
        wait_for(lambda: "Log out" in page.text("dialog"), "the button")
        page.click("Log out")
        wait_for(lambda: secret_of(page) != secret, "the logout")
        for tab in (second, first):
            page.driver.switch_to.window(tab)
            wait_for(lambda: (secret_of(page), values(), page.text("dialog")) == ("", [""], ""), "an empty view")
        page.driver.switch_to.window(second)
        assert log_in(page, view) == ""
        page.driver.switch_to.window(first)
        wait_for(lambda: values() == ['"red"'], "the stored value, with the new login")


def test_token_dialog_does_not_wait_for_the_agent(page: Page, cluster: DevCluster) -> None:
    set_secret(page, cluster.token)
    page.open(VIEW)
    page.driver.execute_script("window.fetch = () => new Promise(() => {})")
    page.driver.find_element(By.ID, "token").click()
    assert "Use token" in page.text("dialog")
    assert page.driver.switch_to.active_element.get_attribute("id") == "secret"


def test_other_method_named_sso_is_no_browser_login(page: Page, cluster: DevCluster, provider: OidcProvider) -> None:
    def wait_for_check() -> None:
        script = "return performance.getEntriesByType('resource').some(({name}) => name.includes('/coordd/login'))"
        wait_for(lambda: page.driver.execute_script(script), "the check for a browser login")

    with changed_method(cluster, provider, OIDCClientID=OMIT):
        bearer = provider.signer.token(iss=provider.url, groups=[GROUP])
        secret = cluster.request("POST", "/v1/acl/login", {"AuthMethod": "sso", "BearerToken": bearer})["SecretID"]
        set_secret(page, secret)
        page.open(VIEW)
        page.wait_for_text("Token: token created via login", where="#token")
        open_token_dialog(page)
        assert "Log" not in page.text("dialog")
        expire(cluster, secret)
        page.open(VIEW)
        page.wait_for_text(EXPIRED, where="#state")
        wait_for_check()
        open_token_dialog(page)
        assert page.text("#state") == EXPIRED
        assert "Log" not in page.text("dialog")
        page.driver.get(f"{page.address}login.html")
        assert outcome(page) == "The login failed: this cluster has no browser login"
