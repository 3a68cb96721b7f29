"""Chromium with Selenium, for pages that navigate between a provider and its clients."""

import base64
import hashlib
import json
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from selenium import webdriver
from selenium.common.exceptions import WebDriverException
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By

from tests.support.waiting import wait_for

_FLAGS = (
    "--headless=new",
    "--no-sandbox",  # the sandbox does not work as root
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1",
)


class Browser:
    def __init__(self, driver: webdriver.Chrome) -> None:
        self.driver = driver
        self._requests: list[str] = []

    def click(self, label: str) -> None:
        path = f"//button[normalize-space()='{label}']"

        def attempt() -> bool:
            # A modal dialog covers the buttons before it.
            shown = [button for button in self.driver.find_elements(By.XPATH, path) if button.is_displayed()]
            for button in shown[-1:]:
                button.click()
            return bool(shown)

        _retry(attempt, f"the button {label}")

    def fill(self, name: str, value: str) -> None:
        _retry(lambda: self.driver.find_element(By.NAME, name), f"the field {name}").send_keys(value)

    def text(self) -> str:
        return _retry(lambda: self.driver.find_element(By.TAG_NAME, "body").text, "a page with text")

    def wait_for_text(self, text: str) -> None:
        wait_for(lambda: text in self.text(), f"{text!r} on the page")

    def wait_for_address(self, prefix: str) -> str:
        return _retry(lambda: address if (address := self.driver.current_url).startswith(prefix) else None, prefix)

    def clear_cookies(self) -> None:
        """End the session at the provider."""
        self.driver.execute_cdp_cmd("Network.clearBrowserCookies", {})

    def requests(self) -> list[str]:
        """Return the URL of each HTTP request so far."""
        events = (json.loads(entry["message"])["message"] for entry in self.driver.get_log("performance"))
        urls = (event["params"]["request"]["url"] for event in events if event["method"] == "Network.requestWillBeSent")
        self._requests += [url for url in urls if url.startswith("http")]
        return self._requests


def _retry[T](attempt: Callable[[], T | None], what: str) -> T:
    """Wait for a true result. A navigation may fail any command of Selenium."""

    def guarded() -> T | None:
        with suppress(WebDriverException):
            return attempt()
        return None

    return wait_for(guarded, what)


def _key_hash(certificate: Path) -> str:
    key = x509.load_pem_x509_certificate(certificate.read_bytes()).public_key()
    digest = hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()
    return base64.b64encode(digest).decode()


@contextmanager
def chromium(certificates: Iterable[Path]) -> Iterator[Browser]:
    """Run a browser that trusts these server certificates. After an error, print its page."""
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium") or ""
    for flag in (*_FLAGS, f"--ignore-certificate-errors-spki-list={','.join(map(_key_hash, certificates))}"):
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"performance": "ALL"})
    with webdriver.Chrome(options=options, service=Service(shutil.which("chromedriver"))) as driver:
        try:
            yield Browser(driver)
        except Exception:
            print(f"--- {driver.current_url} ---\n{driver.find_element(By.TAG_NAME, 'body').text}")
            raise
