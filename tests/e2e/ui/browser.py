"""Drives Debian's Chromium with Selenium, and starts a development cluster for it.

With COORDD_GECKODRIVER set to that program's path, the tests use Firefox. Those that need Chromium's protocol then fail.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from selenium import webdriver
from selenium.common.exceptions import StaleElementReferenceException
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By

from tests.support import fork_server
from tests.support.dev_ports import dev_ports, read_addresses
from tests.support.waiting import TIMEOUT_S, wait_for

__all__ = ["HOSTILE", "DevCluster", "Page", "browser", "dev", "resize", "retry_stale"]


HOSTILE = "<img src=x onerror=alert(1)>"
"""An XSS payload, which the UI must always show as text."""

_FLAGS = [
    "--headless=new",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]
_GECKODRIVER = os.environ.get("COORDD_GECKODRIVER", "")


@contextlib.contextmanager
def browser(width: int = 1100, height: int = 720) -> Iterator[webdriver.Chrome]:
    with (_firefox if _GECKODRIVER else _chromium)(width, height) as driver:
        driver.set_script_timeout(TIMEOUT_S)
        yield driver


def _firefox(width: int, height: int) -> webdriver.Firefox:
    options = webdriver.FirefoxOptions()
    options.binary_location = shutil.which("firefox") or shutil.which("firefox-esr") or ""
    for flag in ("--headless", f"--width={width}", f"--height={height}"):
        options.add_argument(flag)
    service = webdriver.FirefoxService(_GECKODRIVER)
    service.send_remote_shutdown_command = lambda: None  # geckodriver refuses it, and Selenium leaks the response
    return webdriver.Firefox(options=options, service=service)


def _chromium(width: int, height: int) -> webdriver.Chrome:
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium") or ""
    # Chromium's sandbox does not work as root.
    for flag in [*_FLAGS, f"--window-size={width},{height}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]:
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    return webdriver.Chrome(options=options, service=Service(shutil.which("chromedriver")))


def resize(driver: webdriver.Chrome, width: int, height: int, *, phone: bool) -> None:
    size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": phone}
    driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)


def retry_stale[T](use: Callable[[], T]) -> T:
    """Call `use`, and retry if the UI has re-rendered one of its elements meanwhile."""
    while True:
        with contextlib.suppress(StaleElementReferenceException):
            return use()


class Page:
    def __init__(self, driver: webdriver.Chrome, address: str) -> None:
        self.driver = driver
        self.address = address

    def open(self, view: str) -> None:
        self.driver.get("about:blank")
        self.driver.get(f"{self.address}#/{view}")

    def go(self, view: str) -> None:
        """Navigate to a view without reloading the page."""
        self.driver.execute_script("location.hash = arguments[0]", f"#/{view}")

    def text(self, selector: str = "main") -> str:
        return retry_stale(
            lambda: "\n".join(each.text for each in self.driver.find_elements(By.CSS_SELECTOR, selector))
        )

    def wait_for_text(self, *words: str, where: str = "main") -> None:
        wait_for(lambda: all(word in self.text(where) for word in words), f"{words} on the page")

    def click(self, words: str) -> None:
        retry_stale(lambda: self.driver.find_element(By.XPATH, f"//button[normalize-space()='{words}']").click())

    def open_dialog(self, button: str) -> None:
        """Click a button as soon as it is shown, and wait for its dialog."""
        wait_for(lambda: button in self.text(), f"the button {button}")
        self.click(button)
        wait_for(lambda: self.text("dialog"), "the dialog")

    def use_token(self, secret: str) -> None:
        self.open("access")
        self.driver.execute_script("sessionStorage.setItem('coordd-token', arguments[0])", secret)

    def console_errors(self) -> list[str]:
        """Return the browser's console messages, except for failed requests. Firefox offers none."""
        lines = [] if _GECKODRIVER else [entry["message"] for entry in self.driver.get_log("browser")]
        return [line for line in lines if "Failed to load resource" not in line]


class DevCluster:
    """A cluster started by `coordctl dev`."""

    def __init__(self, process: subprocess.Popen[str], agent: str, http: str) -> None:
        self.process = process
        self.agent = agent
        self.page = f"{http}/ui/"
        self.token = ""
        kept = {key: value for key, value in os.environ.items() if not key.startswith("COORD_")}
        self.environment = {**kept, "COORD_TIMEOUT_S": str(TIMEOUT_S)}

    def coordctl(self, *arguments: str, token: str = "") -> str:
        environment = self.environment | ({"COORD_TOKEN": token} if token else {})
        done = fork_server.run("coordctl", ["--agent", self.agent.removeprefix("ipc://"), *arguments], environment)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def bootstrap_acls(self) -> None:
        """Enable access control. `request` then uses the management token."""
        self.token = json.loads(self.coordctl("--output", "json", "acl", "bootstrap"))["secret"]
        wait_for(self._has_acls, "the agent to enable access control")

    def _has_acls(self) -> bool:
        try:
            return bool(self.request("GET", "/v1/acl/policies"))
        except urllib.error.HTTPError as error:
            error.close()
            return False

    def request(self, method: str, path: str, document: object = None) -> Any:
        """Send a request to the agent's HTTP API, and return the response's JSON document."""
        address = f"{self.page.removesuffix('/ui/')}{path}"
        body = None if document is None else json.dumps(document).encode()
        request = urllib.request.Request(address, body, {"X-Consul-Token": self.token}, method=method)
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
            return json.loads(response.read() or "null")

    def put(self, path: str, document: object) -> Any:
        return self.request("PUT", path, document)


@contextlib.contextmanager
def dev(directory: Path, *arguments: str) -> Iterator[DevCluster]:
    command = [
        sys.executable,
        "-m",
        "coordd_cli.main",
        "dev",
        "--output",
        "json",
        "--data-dir",
        str(directory),
        *dev_ports(),
        *arguments,
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            where = read_addresses(process)
            yield DevCluster(process, where["agent"], where["http"])
        finally:
            process.terminate()
