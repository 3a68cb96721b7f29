"""A confirmed action applies to what its dialog showed, or fails, and the web UI reports its outcome truthfully."""

import contextlib
import json
from collections.abc import Iterator
from datetime import datetime

import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.select import Select

from coordd.client import Client
from coordd.errors import LockLostError
from coordd_cli.core.parsing.values import milliseconds
from tests.e2e.ui.browser import DevCluster, Page, dev
from tests.support.oidc_provider import CLIENT_ID, oidc_provider
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]

PENDING = "can no longer be cancelled"
HOLD_RESPONSES = """
const send = fetch;
window.fetch = async (path, options) => {
  const response = await send(path, options);
  if (!["PUT", "DELETE"].includes(options.method)) return response;
  return new Promise((resolve, reject) => {
    window.held = { deliver: () => resolve(response), lose: () => reject(new TypeError("Failed to fetch")) };
  });
};
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevCluster]:
    with dev(tmp_path_factory.mktemp("dev")) as started:
        started.bootstrap_acls()
        yield started


@pytest.fixture
def page(driver: webdriver.Chrome, cluster: DevCluster) -> Iterator[Page]:
    page = Page(driver, cluster.page)
    page.use_token(cluster.token)
    yield page
    assert page.console_errors() == []


@pytest.fixture
def client(cluster: DevCluster) -> Iterator[Client]:
    with Client(agent=cluster.agent, token=cluster.token, timeout=TIMEOUT_S) as client:
        yield client


def value_of(client: Client, key: str) -> bytes | None:
    pair = client.kv_get(key)
    return pair and pair.value


def field(page: Page, label: str) -> WebElement:
    return page.driver.find_element(By.XPATH, f"//dialog//label[starts-with(normalize-space(), '{label}')]/*")


def fill(page: Page, label: str, text: str) -> None:
    field(page, label).clear()
    field(page, label).send_keys(text)


def editor(page: Page) -> WebElement:
    return page.driver.find_element(By.TAG_NAME, "textarea")


def edit(page: Page, key: str, typed: str) -> None:
    page.open(f"keys/{key}")
    page.wait_for_text("Changed at index")
    editor(page).send_keys(typed)


def leave_and_return(page: Page, key: str) -> None:
    page.go("locks")
    page.wait_for_text("Sessions")
    page.go(f"keys/{key}")
    page.wait_for_text("Restored your unsaved draft")


def choose_expiry(page: Page, choice: str, ttl: str = "") -> None:
    Select(page.driver.find_element(By.CSS_SELECTOR, "main select")).select_by_visible_text(choice)
    if ttl:
        page.driver.find_element(By.CSS_SELECTOR, "[aria-label=TTL]").clear()
        page.driver.find_element(By.CSS_SELECTOR, "[aria-label=TTL]").send_keys(ttl)


def end_response(page: Page, how: str) -> None:
    """Deliver or lose the response that `HOLD_RESPONSES` holds, once the cluster has applied the write."""
    wait_for(lambda: page.driver.execute_script("return Boolean(window.held)"), "the write")
    page.driver.execute_script(f"held.{how}(); held = null")


def test_release_of_a_key_spares_a_later_holder(page: Page, cluster: DevCluster) -> None:
    def acquire(name: str) -> str:
        session = cluster.put("/v1/session/create", {"Name": name, "LockDelay": "1ms", "NodeChecks": []})["ID"]
        wait_for(lambda: cluster.put(f"/v1/kv/svc/leader?acquire={session}", name), "the lock")
        return str(session)

    def confirm() -> None:
        page.driver.find_element(By.CSS_SELECTOR, "dialog input").send_keys("it hangs", Keys.ENTER)

    old = acquire("old")
    page.open("locks?filter=svc")
    page.open_dialog("Release…")
    cluster.put(f"/v1/session/destroy/{old}", None)
    new = acquire("new")
    confirm()
    page.wait_for_text("has a new holder")
    assert cluster.request("GET", f"/v1/session/info/{new}")
    page.wait_for_text(new, where="[data-label='Held by']")
    page.open_dialog("Release…")
    confirm()
    page.wait_for_text("was taken from its holder")
    assert not cluster.request("GET", f"/v1/session/info/{new}")


def test_waiter_of_a_plain_semaphore_is_no_holder(page: Page, cluster: DevCluster) -> None:
    flags = 0xE0F69A2BAA414DE0
    sessions = [cluster.put("/v1/session/create", {"NodeChecks": []})["ID"] for _ in range(3)]

    def set_holders(holders: list[str]) -> None:
        cluster.put(f"/v1/kv/plain/.lock?flags={flags}", {"Limit": 2, "Holders": dict.fromkeys(holders, True)})

    for session in sessions:
        cluster.put(f"/v1/kv/plain/{session}?flags={flags}&acquire={session}", None)
    set_holders(sessions[:2])
    page.open("locks?filter=plain")
    page.wait_for_text(sessions[2], where="[data-label=Waiting]")
    assert sessions[2] not in page.text("[data-label='Held by']")
    rows = json.loads(cluster.coordctl("lock", "list", "plain", "--output", "json", token=cluster.token))
    assert {row["holder"]: row["waiters"] for row in rows} == {sessions[0]: [], sessions[1]: [], "": sessions[2:]}
    set_holders(sessions[1:])
    page.wait_for_text(sessions[2], where="[data-label='Held by']")


def test_read_only_token_is_not_offered_a_release(page: Page, cluster: DevCluster, client: Client) -> None:
    cluster.put("/v1/acl/policy", {"Name": "viewer", "Rules": 'lock_prefix "" { policy = "read" }'})
    page.use_token(cluster.put("/v1/acl/token", {"Policies": [{"Name": "viewer"}]})["SecretID"])
    with client.lock("viewed"):
        page.open("locks")
        wait_for(lambda: "viewed" in page.text() and "Release…" not in page.text(), "the lock without a button")


def test_team_is_offered_the_release_of_its_own_locks(page: Page, cluster: DevCluster, client: Client) -> None:
    rules = 'lock_prefix "team-" { policy = "write" } key_prefix "team-shop/" { policy = "write" }'
    cluster.put("/v1/acl/policy", {"Name": "shop", "Rules": rules})
    page.use_token(cluster.put("/v1/acl/token", {"Policies": [{"Name": "shop"}]})["SecretID"])
    with client.lock("team-pay/shared"), contextlib.suppress(LockLostError), client.lock("team-shop/nightly"):
        page.open("locks?filter=team-")
        page.wait_for_text("team-pay/shared", "team-shop/nightly")
        wait_for(lambda: page.text().count("Release…") == 1, "the button of the team's lock")
        page.open_dialog("Release…")
        page.driver.find_element(By.CSS_SELECTOR, "dialog input").send_keys("it hangs", Keys.ENTER)
        page.wait_for_text("team-shop/nightly was taken from its holder")


def test_overwrite_of_a_concurrent_change_is_a_step_of_its_own(page: Page, client: Client) -> None:
    client.kv_put("shared", "one\ntwo")
    edit(page, "shared", " mine")
    client.kv_put("shared", "theirs\ntwo")
    page.wait_for_text("This key changed while you were editing")
    page.click("Compare and save…")
    assert "Save it" not in page.text()
    assert page.text("[aria-label='Their change'] .new") == "theirs"
    page.driver.switch_to.active_element.send_keys(Keys.ENTER)
    leave_and_return(page, "shared")
    assert "This key changed while you were editing" in page.text()
    assert value_of(client, "shared") == b"theirs\ntwo"
    page.click("Discard the draft")
    assert editor(page).get_property("value") == "theirs\ntwo"
    assert "while you were editing" not in page.text()


def test_restored_draft_keeps_the_chosen_expiry(page: Page, client: Client) -> None:
    client.kv_put("chosen", "a")
    edit(page, "chosen", "b")
    choose_expiry(page, "Expire after…", "1h")
    leave_and_return(page, "chosen")
    page.click("Compare and save…")
    page.click("Save it")
    page.wait_for_text("Saved.")
    assert 3000 < (client.kv_ttl("chosen") or 0) <= 3600
    client.kv_delete("chosen")
    wait_for(lambda: "Saved." not in page.text(), "the message to disappear with the key")


def test_draft_of_an_expired_key_becomes_permanent_only_by_choice(page: Page, client: Client) -> None:
    client.kv_put("brief", "a", ttl=3600)
    edit(page, "brief", "b")
    page.wait_for_text("Expires at")
    client.kv_put("brief", "a", ttl=1)
    page.wait_for_text("There is no such key")
    leave_and_return(page, "brief")
    page.click("Compare and save…")
    assert "Invalid TTL" in page.text()
    choose_expiry(page, "Make permanent")
    page.click("Compare and save…")
    page.wait_for_text("It will become permanent")
    page.click("Create it again")
    page.wait_for_text("Saved.")
    assert (value_of(client, "brief"), client.kv_ttl("brief")) == (b"ab", None)


def test_text_typed_during_a_save_is_kept(page: Page, client: Client) -> None:
    client.kv_put("slow", "a")
    edit(page, "slow", "b")
    page.driver.execute_script(HOLD_RESPONSES)
    page.click("Compare and save…")
    page.click("Save it")
    editor(page).send_keys("c")
    during = page.text()
    end_response(page, "deliver")
    page.wait_for_text("Saved")
    assert (editor(page).get_property("value"), value_of(client, "slow")) == ("abc", b"ab")
    assert PENDING in during
    assert "while you were editing" not in page.text()
    editor(page).send_keys("d")
    assert "Saved" not in page.text()


def test_save_whose_response_is_lost_has_an_unknown_outcome(page: Page, client: Client) -> None:
    client.kv_put("lost", "a")
    edit(page, "lost", "b")
    page.driver.execute_script(HOLD_RESPONSES)
    page.click("Compare and save…")
    page.click("Save it")
    end_response(page, "lose")
    page.wait_for_text("The outcome is unknown")
    assert "Failed" not in page.text()
    assert value_of(client, "lost") == b"ab"


def test_sent_drain_cannot_be_cancelled(page: Page, cluster: DevCluster) -> None:
    cluster.put("/v1/catalog/register", {"Node": "h5", "Address": "127.0.0.5"})
    page.open("nodes/h5")
    page.open_dialog("Drain host…")
    page.driver.execute_script(HOLD_RESPONSES)
    page.click("Drain the host")
    page.click("Cancel")
    for _ in range(2):
        webdriver.ActionChains(page.driver).send_keys(Keys.ESCAPE).perform()
    assert PENDING in page.text("dialog")
    end_response(page, "lose")
    page.wait_for_text("The outcome is unknown", where="dialog")
    page.click("Close")
    page.open_dialog("End drain…")
    page.click("End the drain")
    end_response(page, "deliver")
    page.wait_for_text("Drain host…")
    wait_for(lambda: page.driver.switch_to.active_element.tag_name == "main", "the focus to stay in the view")


def test_force_replaces_only_the_drain_that_the_dialog_names(page: Page, cluster: DevCluster, client: Client) -> None:
    cluster.put("/v1/catalog/register", {"Node": "h6", "Address": "127.0.0.6"})
    page.open("nodes/h6")
    page.open_dialog("Drain host…")
    for reason in ("bad RAM", "new disk"):
        client.drain("h6", reason=reason, force=True)
        page.click("Drain the host")
        page.wait_for_text(f"already drained with the reason '{reason}'", where="dialog")
        field(page, "Force").click()
    page.click("Drain the host")
    wait_for(lambda: not page.text("dialog") and "new disk" not in page.text(), "the drain to be replaced")


def test_rename_of_a_bound_role_needs_a_confirmation(page: Page, cluster: DevCluster) -> None:
    cluster.put("/v1/acl/role", {"Name": "sso-ops"})
    with oidc_provider() as provider:
        config = {
            "OIDCDiscoveryURL": provider.url,
            "OIDCClientID": CLIENT_ID,
            "ListClaimMappings": {"groups": "groups"},
        }
        config["JWTSupportedAlgs"] = [provider.signer.algorithm]
        cluster.put("/v1/acl/auth-method", {"Name": "sso", "Type": "jwt", "MaxTokenTTL": "8h", "Config": config})
    rule = {"AuthMethod": "sso", "Selector": '"ops" in list.groups', "BindType": "role", "BindName": "sso-ops"}
    cluster.put("/v1/acl/binding-rule", rule)
    page.open("access/role/sso-ops")
    page.open_dialog("Edit…")
    fill(page, "Name", "operations")
    page.click("Save")
    page.wait_for_text("After a rename they lose it", '"ops" in list.groups', where="dialog")
    assert cluster.request("GET", "/v1/acl/role/name/sso-ops")
    field(page, "Rename it").click()
    page.click("Save")
    page.wait_for_text("Roles / operations")


def test_token_with_a_zero_expiry_is_refused(page: Page, cluster: DevCluster) -> None:
    page.open("access")
    page.open_dialog("New token…")
    fill(page, "Description", "visitor")
    for duration in ("0s", "0d", "0", "banana"):
        fill(page, "Expires", duration)
        page.click("Create")
        page.wait_for_text(f'invalid expiry "{duration}"', where="dialog")
    fill(page, "Expires", "600")
    page.click("Create")
    page.wait_for_text("Save its secret now", where="dialog")
    (token,) = (token for token in cluster.request("GET", "/v1/acl/tokens") if token["Description"] == "visitor")
    lifetime = datetime.fromisoformat(token["ExpirationTime"]) - datetime.fromisoformat(token["CreateTime"])
    assert round(lifetime.total_seconds() / 60) == 10


def test_durations_are_read_as_coordctl_reads_them(page: Page) -> None:
    def by_coordctl(text: str) -> int | None:
        with contextlib.suppress(Exception):
            return milliseconds(text)
        return None

    parts = ["", " ", "0", "30", "1.5", ".", "-", "ms", "s", "m", "h", "d", "us", "D"]
    texts = sorted({a + b + c + d for a in parts for b in parts for c in parts for d in ("", "s", "2h")})
    texts = [text for text in texts if "3030" not in text and "300" not in text]  # coordctl has a maximum
    script = "import('./durations.js').then(({ milliseconds }) => arguments[1](arguments[0].map(milliseconds)))"
    assert page.driver.execute_async_script(script, texts) == list(map(by_coordctl, texts))


def test_key_whose_name_ends_in_a_slash_can_be_edited(page: Page, client: Client) -> None:
    client.kv_put("folder/", "a")
    page.open("keys/folder/")
    page.wait_for_text("the value of this directory")
    page.driver.find_element(By.CSS_SELECTOR, "td a").click()
    page.wait_for_text("Changed at index")
    editor(page).send_keys("b")
    page.click("Compare and save…")
    page.click("Save it")
    page.wait_for_text("Saved.")
    assert value_of(client, "folder/") == b"ab"


def test_deletion_is_not_confirmed_by_a_second_enter(page: Page, client: Client) -> None:
    client.kv_put("doomed", "a")
    edit(page, "doomed", "")
    page.driver.find_element(By.XPATH, "//button[.='Delete…']").send_keys(Keys.ENTER)
    page.driver.switch_to.active_element.send_keys(Keys.ENTER)
    page.open_dialog("Delete…")
    client.kv_put("doomed", "b")
    page.click("Delete the key")
    page.wait_for_text("modified concurrently", where="dialog")
    page.click("Cancel")
    wait_for(lambda: editor(page).get_property("value") == "b", "the new value")
    page.open_dialog("Delete…")
    page.click("Delete the key")
    page.wait_for_text("Deleted.", "There is no such key")
    assert value_of(client, "doomed") is None


def test_directory_deletion_respects_the_filter_and_names_held_keys(page: Page, client: Client) -> None:
    client.kv_put("app/a", "1")
    page.open("keys/app/?begin=a")
    page.wait_for_text("a", where="td")
    assert "Delete directory…" not in page.text()
    with client.lock("app"):
        page.open("keys/app/")
        page.open_dialog("Delete directory…")
        page.click("Delete 2 keys")
        page.wait_for_text("Kept 1 key", "held by a lock")


def test_token_with_curly_quotes_is_unknown(page: Page, cluster: DevCluster) -> None:
    page.use_token(f"\N{LEFT DOUBLE QUOTATION MARK}{cluster.token}\N{RIGHT DOUBLE QUOTATION MARK}")
    page.open("keys")
    page.wait_for_text("There is no such token", where="#state")
