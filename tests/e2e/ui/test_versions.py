"""Tests the versions on a key's page, and the way to deleted keys."""

import json
import random
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By

from coordd.client import Client
from coordd.client.transactions import put
from coordd.messages.command import KvDeleteTree
from coordd.messages.key_versions import DisableVersions, EnableVersions, PurgeVersions
from tests.e2e.ui.browser import HOSTILE, DevCluster, Page, dev, resize, retry_stale
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]

LARGE_FLAGS = 2**63 + 1
"""No JavaScript number holds this exactly."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevCluster]:
    with dev(tmp_path_factory.mktemp("dev")) as started:
        started.bootstrap_acls()
        yield started


@pytest.fixture(scope="module")
def client(cluster: DevCluster) -> Iterator[Client]:
    token = cluster.put("/v1/acl/token", {"Description": f"bot {HOSTILE}", "Policies": [{"Name": "global-management"}]})
    with Client(agent=cluster.agent, token=token["SecretID"], timeout=TIMEOUT_S) as client:
        client.write(EnableVersions("app/", keep=50))
        yield client


@pytest.fixture
def page(driver: webdriver.Chrome, cluster: DevCluster) -> Iterator[Page]:
    page = Page(driver, cluster.page)
    page.use_token(cluster.token)
    yield page
    assert not driver.find_elements(By.TAG_NAME, "img"), "a user's text has become markup"
    assert page.console_errors() == []


def stored(client: Client, key: str) -> tuple[bytes, int] | None:
    pair = client.kv_get(key)
    return None if pair is None else (pair.value, pair.flags)


def wait_for_rows(page: Page, count: int) -> None:
    wait_for(lambda: len(page.driver.find_elements(By.CSS_SELECTOR, ".versions tbody")) == count, f"{count} rows")


def difference(page: Page) -> tuple[str, str]:
    assert not page.driver.find_elements(By.TAG_NAME, "img")
    return page.text("dialog .gone").strip(), page.text("dialog .new").strip()


def restore(page: Page) -> None:
    page.click("Restore it")
    page.wait_for_text("Restored the version")


def test_version_is_compared_and_restored(page: Page, client: Client) -> None:
    key = f"app//../{HOSTILE}?#%"
    client.kv_put(key, f"same\r\n{HOSTILE}".encode())
    page.open(f"keys/{quote(key)}")
    page.wait_for_text(f"bot {HOSTILE}", where=".versions")
    client.kv_put(key, b"same\r\nnew")
    wait_for_rows(page, 2)
    page.open_dialog("Difference…")
    assert difference(page) == (HOSTILE, "new")
    page.click("Close")
    page.open_dialog("Restore…")
    assert difference(page) == ("new", HOSTILE)
    restore(page)
    assert stored(client, key) == (f"same\r\n{HOSTILE}".encode(), 0)
    page.wait_for_text("Bootstrap Token", where=".versions")
    wait_for(lambda: page.driver.find_element(By.TAG_NAME, "textarea").get_property("value") == f"same\n{HOSTILE}")


@pytest.mark.parametrize(("count", "indent"), [(68, 2), (2500, 2), (2500, None)], ids=["short", "long", "one-line"])
def test_two_changes_are_visible_at_once(page: Page, client: Client, count: int, indent: int | None) -> None:
    key, settings = f"app/settings-{count}-{indent}", {f"limit_{number}": number for number in range(count)}
    for changes in ({}, {"limit_20": 7777, f"limit_{count - 9}": 8888}):
        client.kv_put(key, json.dumps(settings | changes, indent=indent))
    page.open(f"keys/{key}")
    page.open_dialog("Difference…")
    assert len(page.text("dialog .difference")) < 600
    assert [word.text for word in page.driver.find_elements(By.CSS_SELECTOR, "dialog ins")] == ["7777", "8888"]
    view = page.driver.find_element(By.CSS_SELECTOR, "dialog .difference")
    assert view.get_property("scrollHeight") == view.get_property("clientHeight")
    page.click("Close")
    page.wait_for_text('"limit_20": 7777', where=".versions")


def test_difference_has_every_line_of_both_values(page: Page) -> None:
    pairs = [[random.choices("abc", k=random.randrange(12)) for _ in range(2)] for _ in range(200)]
    beyond_budget = [str(number) for number in range(3000)]
    pairs.append([beyond_budget, beyond_budget[::-1]])
    page.open("keys")
    results = page.driver.execute_script(
        "return import(new URL('difference.js', location)).then((ui) => arguments[0].map((p) => ui.difference(...p)))",
        [["\n".join(lines) for lines in pair] for pair in pairs],
    )
    for pair, lines in zip(pairs, results, strict=True):
        assert [[line for kind, line in lines if kind != other] for other in ("new", "gone")] == pair


@pytest.mark.parametrize("count", [256, 257])
def test_shown_command_undoes_a_recursive_deletion(page: Page, client: Client, cluster: DevCluster, count: int) -> None:
    keys = [f"app/undone-{count}/{number}" for number in range(count)]
    for start in range(0, count, 100):
        client.transact([put(key, b"1") for key in keys[start : start + 100]])
    client.write(KvDeleteTree(f"app/undone-{count}/"))
    page.open(f"keys/{keys[99]}")
    page.wait_for_text(f"with {count - 1} other keys")
    _, *arguments = page.driver.find_element(By.CSS_SELECTOR, ".versions .copyable .fixed").text.split()
    cluster.coordctl(*arguments, token=cluster.token)
    assert len(client.kv_list(f"app/undone-{count}/")) == count


@pytest.mark.parametrize("value", [bytes(range(256)), b""], ids=["binary", "empty"])
def test_deleted_key_is_found_and_restored_exactly(page: Page, client: Client, value: bytes) -> None:
    key = f"app/gone{len(value)}/{HOSTILE}"
    client.kv_put(key, value, flags=LARGE_FLAGS)
    client.kv_delete(key)
    for number in range(4):  # the deletion is not on the first page
        client.kv_put("app/large", bytes([number]) * 400_000)
    page.open("keys")
    page.wait_for_text("Show deleted keys")
    page.click("Show deleted keys")
    page.wait_for_text(key)
    retry_stale(lambda: page.driver.find_element(By.LINK_TEXT, key).click())
    page.open_dialog("Restore…")
    page.wait_for_text(str(LARGE_FLAGS), where="dialog")
    restore(page)
    assert stored(client, key) == (value, LARGE_FLAGS)


def test_deleted_keys_are_paged(page: Page, client: Client) -> None:
    for number in range(120):
        client.kv_put(f"app/tree/{number}", b"")
    client.write(KvDeleteTree("app/tree/"))
    page.open("keys/app/tree/?deleted=1")
    wait_for_rows(page, 100)
    page.click("Show older")
    wait_for_rows(page, 120)
    page.driver.find_element(By.CSS_SELECTOR, "main [type=search]").send_keys("11")
    wait_for_rows(page, 11)


def test_edit_keeps_large_flags(page: Page, client: Client) -> None:
    client.kv_put("flagged", b"", flags=LARGE_FLAGS)
    page.open("keys/flagged")
    page.wait_for_text("Changed at index")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys("1")
    page.click("Compare and save…")
    page.click("Save it")
    wait_for(lambda: stored(client, "flagged") != (b"", LARGE_FLAGS), "the write")
    assert stored(client, "flagged") == (b"1", LARGE_FLAGS)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_restore_does_not_overwrite_a_concurrent_write(page: Page, client: Client, is_deleted: bool) -> None:
    key = f"app/raced-{is_deleted}"
    for value in (b"1", b"2"):
        client.kv_put(key, value)
    if is_deleted:
        client.kv_delete(key)
    page.open(f"keys/{key}")
    page.open_dialog("Restore…")
    client.kv_put(key, b"theirs")
    page.wait_for_text("theirs", where=".versions")
    page.click("Restore it")
    page.wait_for_text("modified concurrently", where="dialog")
    assert stored(client, key) == (b"theirs", 0)


def test_older_pages_follow_writes_and_a_purge(page: Page, client: Client) -> None:
    for number in range(25):
        client.kv_put("app/many", b"%d" % number)
    page.open("keys/app/many")
    wait_for_rows(page, 20)
    page.click("Show older")
    wait_for_rows(page, 25)
    client.kv_put("app/many", b"more")
    wait_for_rows(page, 26)
    client.write(PurgeVersions("app/many"))
    page.wait_for_text("No versions yet")
    wait_for_rows(page, 0)


def test_key_without_versions_names_the_command(page: Page, client: Client) -> None:
    client.kv_put("my dir/key", b"1")
    page.open("keys/my%20dir/key")
    page.wait_for_text("coordctl kv versions on 'my dir/'")
    client.write(EnableVersions("my dir/"))
    page.wait_for_text("No versions yet")
    client.kv_put("my dir/key", b"2")
    client.write(DisableVersions("my dir/"))
    page.wait_for_text("coordctl kv versions on", "initial 1", "put 2")


def test_restoring_an_ephemeral_value_warns(page: Page, client: Client, cluster: DevCluster) -> None:
    session = cluster.put("/v1/session/create", {"Behavior": "delete", "NodeChecks": []})["ID"]
    cluster.put(f"/v1/kv/app/ephemeral?acquire={session}", 1)
    cluster.put(f"/v1/session/destroy/{session}", None)
    page.open("keys/app/ephemeral")
    page.open_dialog("Restore…")
    page.wait_for_text("will be permanent", where="dialog")


def test_restricted_token_reads_versions_but_cannot_restore(page: Page, client: Client, cluster: DevCluster) -> None:
    for key in ("app/team/open", "app/team/secret"):
        client.kv_put(key, b"1")
    client.write(KvDeleteTree("app/team/"))
    page.open("keys/app/team/open")
    page.wait_for_text("with 1 other key")
    cluster.put("/v1/acl/policy", {"Name": "open", "Rules": 'key "app/team/open" { policy = "read" }'})
    page.use_token(cluster.put("/v1/acl/token", {"Description": HOSTILE, "Policies": [{"Name": "open"}]})["SecretID"])
    page.open("keys?deleted=1")
    page.wait_for_text(f"Token: {HOSTILE}", where="#token")
    wait_for_rows(page, 1)
    page.open("keys/app/team/open")
    page.wait_for_text("Difference…", "This token may not change this key")
    assert "other key" not in page.text()
    assert set(page.text("main button").split()) == {"Difference…"}
    assert page.driver.find_element(By.TAG_NAME, "textarea").get_property("readOnly")
    client.kv_put("app/team/open", b"2")
    page.open("keys/app/team/")
    wait_for(lambda: "open" in page.text("td") and "Delete directory" not in page.text(), "a list without Delete")
    page.open("keys/app/team/secret")
    page.wait_for_text("Permission denied", where=".versions")


def test_versions_fit_a_phone(page: Page, client: Client) -> None:
    for letter in (b"a", b"b"):
        client.kv_put("app/wide", letter * 500)
    resize(page.driver, 390, 780, phone=True)
    try:
        page.open("keys/app/wide")
        page.wait_for_text("Token: Bootstrap Token", where="#token")
        page.wait_for_text("dc1", where="#where")
        assert page.driver.find_element(By.ID, "search").get_attribute("placeholder") == "Search"
        assert page.driver.find_element(By.TAG_NAME, "header").size["height"] < 120, "more than two rows"
        page.open_dialog("Restore…")
        assert page.driver.execute_script(
            "return [...document.querySelectorAll('html, dialog')].every((box) => box.scrollWidth <= box.clientWidth)"
        )
    finally:
        page.driver.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def test_version_from_before_a_full_restore_is_restored(driver: webdriver.Chrome, tmp_path: Path) -> None:
    with dev(tmp_path / "dev") as cluster, Client(agent=cluster.agent, timeout=TIMEOUT_S) as client:
        client.write(EnableVersions(""))
        client.kv_put("key", b"1")
        client.kv_delete("key")
        for verb in ("save", "restore"):
            cluster.coordctl("backup", verb, str(tmp_path / "backup"))
        page = Page(driver, cluster.page)
        page.open("keys/key")
        page.wait_for_text("a backup was restored")
        page.open_dialog("Restore…")
        restore(page)
        assert stored(client, "key") == (b"1", 0)


def test_key_of_a_raft_group_says_why_it_has_no_versions(driver: webdriver.Chrome, tmp_path: Path) -> None:
    with dev(tmp_path / "dev") as cluster:
        cluster.coordctl("kv", "put", "metrics/a", "1")
        cluster.coordctl("group", "add", "metrics", "--prefix", "metrics/")
        page = Page(driver, cluster.page)
        page.open("keys/metrics/a")
        page.wait_for_text("Changed at index", "Raft groups keep no versions")
        assert "versions on" not in page.text()
        assert not page.text("#state")


def test_mirrored_key_has_versions_and_names_its_source(driver: webdriver.Chrome, tmp_path: Path) -> None:
    with dev(tmp_path / "dc1") as source, dev(tmp_path / "dc2", "--datacenter", "dc2") as mirror:
        source.coordctl("operator", "history", "on")
        source.coordctl("datacenter", "invite", "--out", str(tmp_path / "invitation"))
        mirror.coordctl("datacenter", "join", str(tmp_path / "invitation"))
        with Client(agent=mirror.agent, timeout=TIMEOUT_S) as client:
            client.write(EnableVersions("app/"))
        mirror.coordctl("kv", "follow", "app/", "--from", "dc1")
        page = Page(driver, mirror.page)
        page.open("keys/app/a")
        for value in ("first", "second"):
            source.coordctl("kv", "put", "app/a", value)
            page.wait_for_text(value, where=".versions")
        page.open_dialog("Restore…")
        page.click("Restore it")
        page.wait_for_text("read-only mirror of datacenter 'dc1'", where="dialog")
