"""Tests the dialogs that create and edit tokens, policies and roles."""

import json
import uuid
from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any

import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement

from coordd.access.builtin import AGENT
from coordd.client import Client
from coordd.messages.acl import AclSetToken
from tests.e2e.ui.browser import HOSTILE, DevCluster, Page, dev
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]

READ = 'key_prefix "app/" { policy = "read" }'
DNS = [{"TemplateName": "builtin/dns"}]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevCluster]:
    with dev(tmp_path_factory.mktemp("dev")) as started:
        started.bootstrap_acls()
        for name in ("first", "second"):
            started.put("/v1/acl/policy", {"Name": name, "Rules": READ})
        yield started


@pytest.fixture
def page(driver: webdriver.Chrome, cluster: DevCluster) -> Iterator[Page]:
    page = Page(driver, cluster.page)
    page.use_token(cluster.token)
    yield page
    assert not driver.find_elements(By.TAG_NAME, "img"), "a user's text has become markup"
    assert page.console_errors() == []


def field(page: Page, label: str) -> WebElement:
    return page.driver.find_element(By.XPATH, f"//dialog//label[starts-with(normalize-space(), '{label}')]/*")


def fill(page: Page, label: str, text: str) -> None:
    field(page, label).clear()
    field(page, label).send_keys(text)


def edit(page: Page, view: str) -> None:
    page.open(f"access/{view}")
    page.open_dialog("Edit…")


def save(page: Page) -> None:
    page.click("Save")
    wait_for(lambda: not page.text("dialog"), "the dialog to close")


def press_escape(page: Page) -> None:
    webdriver.ActionChains(page.driver).send_keys(Keys.ESCAPE).perform()


def changes(before: dict[str, Any], after: dict[str, Any]) -> dict[str, Any]:
    keys = (before.keys() | after.keys()) - {"Hash", "ModifyIndex"}
    return {key: after.get(key) for key in keys if before.get(key) != after.get(key)}


def names(links: list[dict[str, str]]) -> list[str]:
    return [link["Name"] for link in links]


def test_new_token_gets_identities_and_the_read_only_policy(page: Page, cluster: DevCluster) -> None:
    page.open("access")
    page.open_dialog("New token…")
    fill(page, "Description", "reader")
    field(page, "builtin/global-read-only").click()
    fill(page, "Service identities", "web  db:dc1,dc2")
    fill(page, "Node identities", "h1 h2:dc2")
    fill(page, "Expires", "2h")
    page.click("Create")
    page.wait_for_text("Save its secret now", where="dialog")
    (token,) = (token for token in cluster.request("GET", "/v1/acl/tokens") if token["Description"] == "reader")
    assert names(token["Policies"]) == ["builtin/global-read-only"]
    assert token["ServiceIdentities"] == [{"ServiceName": "db", "Datacenters": ["dc1", "dc2"]}, {"ServiceName": "web"}]
    assert token["NodeIdentities"] == [{"NodeName": "h1", "Datacenter": "dc1"}, {"NodeName": "h2", "Datacenter": "dc2"}]
    assert token["ExpirationTime"]
    page.use_token(token["SecretID"])
    for view in ("access", "access/policy/first"):
        page.open(view)
        page.wait_for_text("first")
        wait_for(lambda: "…" not in page.text("main button"), "a page without New, Edit and Delete")


def test_token_edit_changes_only_the_edited_field(page: Page, cluster: DevCluster) -> None:
    cluster.put("/v1/acl/role", {"Name": "linked"})
    grants = {"Policies": [{"Name": "second"}, {"Name": "builtin/agent"}], "Roles": [{"Name": "linked"}]}
    unshown = {"TemplatedPolicies": DNS, "Local": True, "ExpirationTTL": "2h"}
    before = cluster.put("/v1/acl/token", {"Description": f"{HOSTILE}\nline 2", **grants, **unshown})
    edit(page, f"token/{before['AccessorID']}")
    field(page, "first").click()
    save(page)
    page.wait_for_text("Policies: second, builtin/agent, first", HOSTILE)
    assert changes(before, cluster.request("GET", f"/v1/acl/token/{before['AccessorID']}")).keys() == {"Policies"}


def test_token_of_coordctl_keeps_its_node_identity(page: Page, cluster: DevCluster) -> None:
    created = cluster.coordctl("-o", "json", "acl", "token", "create", "--node-identity", "h1.lan", token=cluster.token)
    accessor = json.loads(created)["accessor"]
    edit(page, f"token/{accessor}")
    field(page, "Node identities").send_keys(" h2")
    save(page)
    nodes = cluster.request("GET", f"/v1/acl/token/{accessor}")["NodeIdentities"]
    assert nodes == [{"NodeName": "h1.lan", "Datacenter": ""}, {"NodeName": "h2", "Datacenter": "dc1"}]


def test_renamed_policy_keeps_its_rules_and_datacenters(page: Page, cluster: DevCluster) -> None:
    before = cluster.put("/v1/acl/policy", {"Name": "old", "Rules": f"{READ}\r\n", "Datacenters": ["dc1", "dc2"]})
    edit(page, "policy/old")
    fill(page, "Name", "new")
    save(page)
    page.wait_for_text("Policies / new", READ)
    assert changes(before, cluster.request("GET", "/v1/acl/policy/name/new")) == {"Name": "new"}


def test_concurrent_change_of_a_policy_is_shown_before_it_is_replaced(page: Page, cluster: DevCluster) -> None:
    path = f"/v1/acl/policy/{cluster.put('/v1/acl/policy', {'Name': 'shared', 'Rules': READ})['ID']}"
    edit(page, "policy/shared")
    fill(page, "Rules", 'operator = "read"')
    theirs = cluster.put(path, {"Name": "shared", "Rules": f"# {HOSTILE}", "Description": HOSTILE})
    page.click("Save")
    page.wait_for_text("modified concurrently", where="dialog")
    assert cluster.request("GET", path) == theirs
    assert (page.text("dialog .gone").strip(), page.text("dialog .new").strip()) == (
        f"# {HOSTILE}",
        'operator = "read"',
    )
    assert not page.driver.find_elements(By.TAG_NAME, "img")
    save(page)
    assert changes(theirs, cluster.request("GET", path)) == {"Rules": 'operator = "read"'}


@pytest.mark.parametrize(
    ("kind", "id_key", "view_key"), [("role", "ID", "Name"), ("token", "AccessorID", "AccessorID")]
)
def test_edit_does_not_restore_a_concurrently_revoked_policy(
    page: Page, cluster: DevCluster, kind: str, id_key: str, view_key: str
) -> None:
    item = cluster.put(f"/v1/acl/{kind}", {"Name": "team", "Policies": [{"Name": "first"}], "TemplatedPolicies": DNS})
    path = f"/v1/acl/{kind}/{item[id_key]}"
    edit(page, f"{kind}/{item[view_key]}")
    fill(page, "Description", HOSTILE)
    theirs = cluster.put(path, item | {"Policies": []})
    page.click("Save")
    page.wait_for_text("modified concurrently", HOSTILE, where="dialog")
    assert cluster.request("GET", path) == theirs
    assert not field(page, "first").is_selected()
    assert page.driver.execute_script(
        "const bottom = (selector) => document.querySelector(selector).getBoundingClientRect().bottom;"
        "return bottom('dialog [role=alert]') <= bottom('dialog')"
    ), "the error is scrolled out of view"
    save(page)
    assert changes(theirs, cluster.request("GET", path)) == {"Description": HOSTILE}


def test_edit_continues_after_a_linked_policy_is_deleted(page: Page, cluster: DevCluster) -> None:
    policy = cluster.put("/v1/acl/policy", {"Name": "doomed"})
    cluster.put("/v1/acl/role", {"Name": "orphan", "Policies": [{"Name": "doomed"}]})
    edit(page, "role/orphan")
    fill(page, "Description", "edited")
    cluster.request("DELETE", f"/v1/acl/policy/{policy['ID']}")
    page.click("Save")
    page.wait_for_text("modified concurrently", where="dialog")
    save(page)
    page.wait_for_text("edited")


def test_refused_edit_stays_open_with_the_reason(page: Page) -> None:
    edit(page, "policy/second")
    fill(page, "Name", "first")
    page.click("Save")
    page.wait_for_text('A policy with name "first" already exists', where="dialog")


def test_builtin_policy_offers_no_changes(page: Page) -> None:
    page.open("access/policy/builtin%2Fglobal-read-only")
    page.wait_for_text("read-only access")
    assert not page.text("main button").strip()


def test_new_policy_with_an_ignored_rule_needs_confirmation(page: Page, cluster: DevCluster) -> None:
    page.open("access")
    page.open_dialog("New policy…")
    fill(page, "Name", "misspelled")
    fill(page, "Rules", f'{READ} key-prefix "shop/" {{ policy = "read" }}')
    page.click("Create")
    page.wait_for_text("neither allow nor deny anything: key-prefix", where="dialog")
    page.click("Create")  # as in a double click
    assert "misspelled" not in names(cluster.request("GET", "/v1/acl/policies"))
    field(page, "Keep the ignored rules").click()
    page.click("Create")
    page.wait_for_text("misspelled")
    page.go("access/policy/misspelled")
    page.wait_for_text("neither allow nor deny anything: key-prefix")


def test_misspelled_denial_is_refused_despite_the_confirmation(page: Page, cluster: DevCluster) -> None:
    before = cluster.put("/v1/acl/policy", {"Name": "guarded", "Rules": READ})
    edit(page, "policy/guarded")
    fill(page, "Rules", f'{READ} key-prefix "app/secret/" {{ policy = "deny" }}')
    page.click("Save")
    page.wait_for_text("anything: key-prefix", where="dialog")
    field(page, "Keep the ignored rules").click()
    page.click("Save")
    page.wait_for_text("would deny nothing: key-prefix", where="dialog")
    assert cluster.request("GET", "/v1/acl/policy/name/guarded") == before


def test_confirmation_covers_only_the_ignored_rules_that_were_shown(page: Page, cluster: DevCluster) -> None:
    before = cluster.put("/v1/acl/policy", {"Name": "typos", "Rules": READ})
    edit(page, "policy/typos")
    for word in ("operater", HOSTILE):
        fill(page, "Rules", json.dumps({word: "read"}))
        page.click("Save")
        page.wait_for_text(f"anything: {word}", where="dialog")
        field(page, "Keep the ignored rules").click()
    assert cluster.request("GET", "/v1/acl/policy/name/typos") == before
    fill(page, "Rules", 'operator = "deny"')
    save(page)


@pytest.mark.parametrize("duration", ["720h", "29d24h"])
def test_token_may_expire_after_a_month(page: Page, cluster: DevCluster, duration: str) -> None:
    page.open("access")
    page.open_dialog("New token…")
    fill(page, "Description", duration)
    fill(page, "Expires", duration)
    page.click("Create")
    page.wait_for_text("Save its secret now", where="dialog")
    (token,) = (token for token in cluster.request("GET", "/v1/acl/tokens") if token["Description"] == duration)
    lifetime = datetime.fromisoformat(token["ExpirationTime"]) - datetime.fromisoformat(token["CreateTime"])
    assert round(lifetime / timedelta(hours=1)) == 720
    press_escape(page)
    page.wait_for_text("Save its secret now", where="dialog")


@pytest.mark.parametrize(("kind", "view_key"), [("role", "Name"), ("token", "AccessorID")])
def test_identities_are_listed_and_readable(page: Page, cluster: DevCluster, kind: str, view_key: str) -> None:
    grants = {
        "ServiceIdentities": [{"ServiceName": f"shop-{kind}", "Datacenters": ["dc1", "dc2"]}],
        "NodeIdentities": [{"NodeName": "h7", "Datacenter": "dc1"}],
        "TemplatedPolicies": [{"TemplateName": "builtin/service", "TemplateVariables": {"name": "cart"}}, *DNS],
    }
    item = cluster.put(f"/v1/acl/{kind}", {"Name": "shop", **grants})
    for view in (f"access?{kind}.filter=shop-{kind}", f"access/{kind}/{item[view_key]}"):
        page.open(view)
        page.wait_for_text(f"service:shop-{kind} (dc1, dc2), node:h7 (dc1), builtin/service:cart, builtin/dns")
        assert ".0" not in page.text()


def test_datacenters_of_a_policy_are_readable(page: Page, cluster: DevCluster) -> None:
    cluster.put("/v1/acl/policy", {"Name": "regional", "Datacenters": ["dc1", "dc2"]})
    page.open("access/policy/regional")
    page.wait_for_text("Datacenters: dc1, dc2")


def test_tokens_of_agents_are_listed(page: Page, cluster: DevCluster) -> None:
    with Client(agent=cluster.agent, token=cluster.token, timeout=TIMEOUT_S) as client:
        client.write(AclSetToken(str(uuid.uuid4()), b"1" * 32, "The agent of node h9", method=AGENT))
    page.open("access")
    page.wait_for_text("The agent of node h9")


def test_only_cancel_discards_an_edit(page: Page) -> None:
    edit(page, "policy/first")
    press_escape(page)
    wait_for(lambda: not page.text("dialog"), "the unchanged dialog to close")
    page.open_dialog("Edit…")
    fill(page, "Rules", "# edited")
    for _ in range(3):  # browsers let a page cancel only the first close request
        press_escape(page)
    page.wait_for_text("Cancel discards", where="dialog")
    page.go("locks")
    page.wait_for_text("Sessions")
    assert field(page, "Rules").get_property("value") == "# edited"
    page.click("Cancel")
    wait_for(lambda: not page.text("dialog"), "the dialog to close")


def test_deletion_names_the_tokens_that_lose_permissions(page: Page, cluster: DevCluster) -> None:
    cluster.put("/v1/acl/policy", {"Name": "admin", "Rules": 'acl = "write"'})
    cluster.put("/v1/acl/role", {"Name": "admins", "Policies": [{"Name": "admin"}]})
    for _ in range(11):
        cluster.put("/v1/acl/token", {"Description": HOSTILE, "Policies": [{"Name": "admin"}]})
    own = cluster.put("/v1/acl/token", {"Description": "alice", "Roles": [{"Name": "admins"}]})
    page.use_token(own["SecretID"])
    page.open("access/policy/admin")
    page.open_dialog("Delete…")
    page.wait_for_text("12 tokens", "alice (your token)", HOSTILE, "and 2 more", "1 role", "admins", where="dialog")
    assert page.driver.switch_to.active_element.text == "Cancel"
    page.open("access/role/admins")
    page.open_dialog("Delete…")
    page.wait_for_text("1 token", "alice (your token)", where="dialog")
    page.open(f"access/token/{own['AccessorID']}")
    page.open_dialog("Delete…")
    page.wait_for_text("alice is your own token", where="dialog")
    assert page.text("dialog button") == "Close"
