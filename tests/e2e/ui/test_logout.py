"""A logout ends the drafts, dialogs and views of every tab."""

import pytest
from selenium.webdriver.common.by import By

from tests.e2e.ui import test_login
from tests.e2e.ui.browser import Page
from tests.e2e.ui.test_login import log_in, new_tab, open_token_dialog, secret_of
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]

provider, cluster, page = test_login.provider, test_login.cluster, test_login.page

VIEW = "keys/config/color"


def values(page: Page) -> list[str]:
    return list(page.driver.execute_script("return [...document.querySelectorAll('textarea')].map((a) => a.value)"))


def test_logout_ends_the_drafts_and_views_of_every_tab(page: Page) -> None:
    def type_draft() -> None:
        page.wait_for_text("Changed at index")
        page.driver.find_element(By.TAG_NAME, "textarea").send_keys(" draft")

    assert log_in(page, VIEW) == ""
    type_draft()
    page.open_dialog("Delete…")
    first = page.driver.current_window_handle
    with new_tab(page) as second:
        page.open(VIEW)
        type_draft()
        secret = secret_of(page)
        open_token_dialog(page)
        wait_for(lambda: "Log out" in page.text("dialog"), "the button")
        page.click("Log out")
        wait_for(lambda: secret_of(page) != secret, "the logout")
        for tab in (second, first):
            page.driver.switch_to.window(tab)
            wait_for(lambda: (secret_of(page), values(page), page.text("dialog")) == ("", [""], ""), "an empty view")
        page.driver.switch_to.window(second)
        assert log_in(page, VIEW) == ""
        page.driver.switch_to.window(first)
        wait_for(lambda: values(page) == ['"red"'], "the stored value, with the new login")
