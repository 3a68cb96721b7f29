"""Regenerates the screenshots of the README and docs/web-ui.md from a sample cluster: `make screenshots`."""

import tempfile
import time
from pathlib import Path

from coordd.client import Client
from coordd.messages.key_versions import EnableVersions
from tests.e2e.ui.browser import DevCluster, browser, dev, resize
from tests.support.waiting import TIMEOUT_S

DIRECTORY = Path(__file__).parents[3] / "docs" / "images"
VIEWS = {
    "servers": "servers",
    "services": "services",
    "node": "nodes/dev",
    "happened": "timeline",
}
HEALTHY_VIEWS = {"key": "keys/config/web/limits"}
WIDTH, HEIGHT = 1280, 640
WRITING_S = 60
DRAWN_S = 2


def fill(cluster: DevCluster) -> None:
    services = (
        ("web", ("v2", "public")),
        ("api", ("v2",)),
        ("billing", ("v1",)),
        ("database", ("primary",)),
        ("search", ("v7",)),
    )
    for name, tags in services:
        options = [word for tag in tags for word in ("--tag", tag)]
        cluster.coordctl("services", "register", name, "--port", "8080", "--ttl", "1h", *options)
    cluster.coordctl("checks", "pass", "service:web")
    cluster.coordctl("checks", "pass", "service:database")
    cluster.coordctl("checks", "warn", "service:api", "--note", "p99 is 1,240 ms, above 1,000 ms")
    cluster.coordctl("checks", "fail", "service:billing", "--note", "connection refused by 10.0.0.7:5432")
    # No text names a time of day, because the UI shows the real time beside it.
    cluster.coordctl("services", "maintenance", "on", "search", "--reason", "Moving to new disks")


def fill_keys(client: Client) -> None:
    client.write(EnableVersions("config/"))
    for connections in (200, 500, 1000):
        client.kv_put("config/web/limits", f"connections = {connections}\ntimeout = 5s\n")


def main() -> None:
    DIRECTORY.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as directory, dev(Path(directory)) as cluster, browser() as driver:

        def save(views: dict[str, str]) -> None:
            for name, view in views.items():
                driver.get("about:blank")
                driver.get(f"{cluster.page}#/{view}")
                time.sleep(DRAWN_S)
                driver.save_screenshot(str(DIRECTORY / f"{name}.png"))

        resize(driver, WIDTH, HEIGHT, phone=False)
        with Client(agent=cluster.agent, timeout=TIMEOUT_S) as client:
            fill_keys(client)
        cluster.coordctl("backup", "save", f"{directory}/first.backup")
        save(HEALTHY_VIEWS)
        fill(cluster)
        _write(cluster.agent)
        save(VIEWS)


def _write(agent: str) -> None:
    """Write at an increasing rate, to give the plots some data."""
    began = time.monotonic()
    with Client(agent=agent) as client:
        while (passed := time.monotonic() - began) < WRITING_S:
            client.kv_put("counter", str(passed).encode())
            time.sleep(0.1 - 0.09 * passed / WRITING_S)


if __name__ == "__main__":
    main()
