"""`python -m tests.bench.web_ui`: the web page of an agent whose cluster has 5,000 services and 100,000 keys, in a real browser.

For each view: when its first rows were drawn, counted from the call of the page, and what came over the network until then. After
that a check and a key change ten times a second in turns: what the open view costs in traffic, and the agent in processor time.
"""

import argparse
import statistics
import tempfile
import time
from pathlib import Path

import psutil
from selenium import webdriver

from coordd.client import Client
from coordd.messages.command import CheckDefinition, KvPut, Register, ServiceDefinition, Step
from tests.e2e.ui.browser import browser, dev

VIEWS = ("services", "services/s7", "nodes", "keys", "keys/many/", "keys/many/0000007", "servers")
ON_ONE_NODE = 50
AT_ONCE = 256
CHANGES_A_SECOND = 10
SECONDS = 60.0

NOTE_FIRST_ROWS = """
  new MutationObserver((_, observer) => {
    if (!document.querySelector("main tbody tr, main .facts")) return;
    observer.disconnect();
    requestAnimationFrame(() => setTimeout(() => { window.firstRows = performance.now(); }));
  }).observe(document, { childList: true, subtree: true });
"""
RECEIVED = """
  return performance.getEntriesByType("resource").concat(performance.getEntriesByType("navigation"))
    .reduce((sum, one) => sum + one.transferSize, 0);
"""


def fill(client: Client, services: int, keys: int) -> None:
    for first in range(0, services, ON_ONE_NODE):
        names = [f"s{number}" for number in range(first, first + ON_ONE_NODE)]
        client.write(
            Register(
                f"n{first // ON_ONE_NODE}",
                "10.0.0.1",
                services=tuple(ServiceDefinition(name, name, ("v1", "public"), port=80) for name in names),
                checks=tuple(CheckDefinition(f"c-{name}", "Alive", "passing", service_id=name) for name in names),
            )
        )

    for first in range(0, keys, AT_ONCE):
        numbers = range(first, min(first + AT_ONCE, keys))
        client.transact(tuple(Step(change=KvPut(f"many/{number:07}", b"x" * 64)) for number in numbers))


def first_rows(driver: webdriver.Chrome, address: str) -> float:
    driver.get("about:blank")
    driver.get(address)
    end = time.monotonic() + SECONDS
    while (found := driver.execute_script("return window.firstRows")) is None:
        if time.monotonic() > end:
            raise SystemExit(f"{address} shows nothing")
        time.sleep(0.02)
    return float(found)


def change(client: Client, seconds: float) -> None:
    """A service's check and a key, in turns."""
    end = time.monotonic() + seconds
    number = 0
    while time.monotonic() < end:
        number += 1
        if number % 2:
            status = "critical" if number % 4 == 1 else "passing"
            checks = (CheckDefinition("c-s7", "Alive", status, service_id="s7", output=str(number)),)
            client.write(Register("n0", "10.0.0.1", checks=checks))
        else:
            client.write(KvPut("many/0000007", str(number).encode()))
        time.sleep(1 / CHANGES_A_SECOND)


def measure(
    driver: webdriver.Chrome, client: Client, agent: psutil.Process, address: str, rounds: int, seconds: float
) -> None:
    before = cpu(agent)
    times = [first_rows(driver, address) for _ in range(rounds)]
    spent = (cpu(agent) - before) / rounds
    first = driver.execute_script(RECEIVED)
    before = cpu(agent)
    change(client, seconds)
    print(
        f"{address.partition('#/')[2]:20} {statistics.median(times):5.0f} ms, {first / 1024:6.0f} KiB,"
        f" {1000 * spent:4.0f} ms of the agent; then {(driver.execute_script(RECEIVED) - first) / seconds / 1024:6.1f} KiB"
        f" and {1000 * (cpu(agent) - before) / seconds:4.0f} ms a second",
        flush=True,
    )


def cpu(process: psutil.Process) -> float:
    times = process.cpu_times()
    return times.user + times.system


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--services", type=int, default=5_000)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4.0, help="of changes for each view")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, dev(Path(directory)) as cluster:
        children = psutil.Process(cluster.process.pid).children()
        agent = next(one for one in children if "coordd_agent" in " ".join(one.cmdline()))
        with Client(agent=cluster.agent, timeout=SECONDS) as client:
            fill(client, options.services, options.keys)
            with browser() as driver:
                before = cpu(agent)
                change(client, options.seconds)
                print(
                    f"without a page the changes take {1000 * (cpu(agent) - before) / options.seconds:.0f} ms a second"
                )
                driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": NOTE_FIRST_ROWS})
                for view in VIEWS:
                    measure(driver, client, agent, f"{cluster.page}#/{view}", options.rounds, options.seconds)


if __name__ == "__main__":
    main()
