"""Runs docs/examples/web_app.py under gunicorn, as an ordinary user with the manual's policy.

`shop` calls `stock`. Each has three workers and an agent of its own, beside three servers.
"""

import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path

import httpx
import psutil
import pytest

from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import snippet
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

DOCS = Path(__file__).parents[3] / "docs"
EXAMPLE = DOCS / "examples" / "web_app.py"
AS_NOBODY = (
    *("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"),
    # Python and the clone may be in root's home. This allows reading them, but not opening a socket.
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
)
TESTS_OF_THE_APPLICATION = """
import time

import pytest
from fastapi.testclient import TestClient
from web_app import app

from coordd.client import ServiceHealth, connect


@pytest.mark.parametrize("greeting", ["good morning", "good evening"])
def test_shop(coordd, greeting):
    with connect(timeout=60) as client:
        assert client.kv_keys() == ()
        client.kv_put("shop/settings/greeting", greeting)
        with TestClient(app) as web:
            assert web.get("/").json() == {"service": "shop", "greeting": greeting}
            while not (client.kv_get("shop/last-report") and client.read(ServiceHealth("shop")).value.entries):
                time.sleep(0.05)
"""


def documented_policy(name: str, upstream: str) -> str:
    (rules,) = re.findall(r"acl policy write shop '(.*?)'", (DOCS / "python.md").read_text(), re.S)
    return re.sub("shop|stock", lambda word: name if word[0] == "shop" else upstream, rules)


def with_own_agent(cluster: ServerCluster, root: Path, name: str, upstream: str, stack: ExitStack) -> App:
    agent_token, token = root.with_name(f"{name}-agent.token"), root.with_name(f"{name}.token")
    acl = ("--token-file", root, "acl")
    run_coordctl(cluster, *acl, "policy", "write", name, documented_policy(name, upstream))
    run_coordctl(cluster, *acl, "token", "create", "--policy", name, "--out", token)
    identities = ("--node-identity", name, "--service-identity", name)
    run_coordctl(cluster, *acl, "token", "create", *identities, "--out", agent_token)
    agent = stack.enter_context(AgentProcess(cluster, name[:2], node=name))
    agent.configure(f'token_file = "{agent_token}"')
    return App(agent, token, name, upstream, stack)


def start_shop(manual: ManualCluster, rules: str, stack: ExitStack, *options: str) -> App:
    token = manual.directory / "shop.token"
    token.unlink(missing_ok=True)
    manual.shell(f"coordctl acl policy write shop '{rules}'\ncoordctl acl token create --policy shop --out {token}")
    return App(manual.agents[0], token, "shop", "stock", stack, *options)


class App:
    def __init__(
        self, agent: AgentProcess, token: Path, name: str, upstream: str, stack: ExitStack, *options: str
    ) -> None:
        self.name, self.agent, self.log = name, agent, token.with_suffix(".log")
        (self.port,) = own_ports(1)
        environment = {key: value for key, value in os.environ.items() if not key.startswith("COORD_")}
        environment |= {"COORD_HTTP": self.agent.http, "COORD_TOKEN_FILE": str(token), "HOME": "/nonexistent"}
        environment |= {"SERVICE": name, "UPSTREAM": upstream, "PORT": str(self.port)}
        token.with_name("web_app.py").write_text(
            EXAMPLE.read_text().replace('/report", 60,', '/report", 2,').replace("wait=20", "wait=600")
        )
        command = [
            *(AS_NOBODY if os.geteuid() == 0 else ()),
            *(sys.executable, "-m", "gunicorn", "web_app:app", "-w", "3", "-k", "uvicorn_worker.UvicornWorker"),
            *("--bind", f"{agent.address}:{self.port}", "--timeout", "600", "--worker-tmp-dir", "/tmp"),
            *options,
        ]
        with self.log.open("w") as log:
            self.master = subprocess.Popen(
                command, cwd=token.parent, env=environment, stderr=log, start_new_session=True
            )
        stack.callback(self.kill)

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.master.pid, signal.SIGKILL)
        self.master.wait()

    def wait_for_starts(self, count: int) -> None:
        wait_for(lambda: self.starts() >= count, f"{count} workers of {self.name}", timeout_s=3 * TIMEOUT_S)

    def starts(self) -> int:
        assert self.master.poll() is None, self.log.read_text()
        return self.log.read_text().count("Application startup complete")

    def replace_worker(self, number: int, between_calls: AbstractContextManager[object] | None = None) -> None:
        """End the oldest worker with a signal, and wait for its successor."""
        before = self.starts()
        worker = min(psutil.Process(self.master.pid).children(), key=psutil.Process.create_time)
        with between_calls or nullcontext():
            worker.send_signal(number)
            wait_for(lambda: not worker.is_running(), "the worker's exit")
        self.wait_for_starts(before + 1)

    def reload(self) -> None:
        before = self.starts()
        self.master.send_signal(signal.SIGHUP)
        self.wait_for_starts(before + 3)

    def get(self, path: str) -> httpx.Response:
        """Send a request, and again if its own worker exits: gunicorn drops that connection."""

        def attempt() -> list[httpx.Response]:
            with suppress(httpx.NetworkError, httpx.RemoteProtocolError):
                return [HTTP.get(f"http://{self.agent.address}:{self.port}{path}")]
            return []

        return wait_for(attempt, f"a response of {self.name}")[0]


HTTP = httpx.Client(timeout=TIMEOUT_S, trust_env=False, headers={"Connection": "close"})


class Caller(threading.Thread):
    """Calls `stock` through `shop` without a break."""

    def __init__(self, shop: App) -> None:
        super().__init__(daemon=True)
        self.shop, self.stopped = shop, threading.Event()
        self.results: list[object] = []
        self.turn = threading.Lock()
        """Held during a call."""

    def run(self) -> None:
        while not self.stopped.wait(0.05):
            try:
                with self.turn:
                    response = self.shop.get("/upstream")
                self.results.append(response.json().get("service") or response.text)
            except Exception as error:
                self.results.append(error)

    @contextmanager
    def no_failures(self, event: str) -> Iterator[None]:
        yield
        self.wait_for_calls()
        assert [result for result in self.results if result != "stock"] == [], event

    def wait_for_calls(self) -> None:
        before = len(self.results)
        wait_for(lambda: len(self.results) >= before + 10, "ten more calls")


@pytest.mark.timeout(900)
@pytest.mark.needs("setpriv")
def test_no_call_fails_while_workers_servers_and_the_agent_are_replaced(cluster: ServerCluster, tmp_path: Path) -> None:
    root = tmp_path / "root.token"
    run_coordctl(cluster, "acl", "bootstrap", "--out", root)
    secret = root.read_text().strip()
    with ExitStack() as stack:
        client = stack.enter_context(cluster.client(token=secret))
        shop = with_own_agent(cluster, root, "shop", "stock", stack)
        stock = with_own_agent(cluster, root, "stock", "shop", stack)
        for app in (stock, shop):  # the applications have started before their agents
            app.agent.start()
            app.wait_for_starts(3)
        assert psutil.Process(shop.master.pid).uids().real != 0
        wait_for(lambda: client.instances("stock") and client.instances("shop"), "the registrations")
        caller = Caller(shop)
        caller.start()
        stack.callback(caller.stopped.set)

        def wait_for_greeting(greeting: str) -> None:
            client.kv_put("stock/settings/greeting", greeting)
            wait_for(lambda: all(shop.get("/upstream").json()["greeting"] == greeting for _ in range(10)), greeting)

        def wait_for_report() -> None:
            before = client.kv_get("shop/last-report")
            wait_for(lambda: client.kv_get("shop/last-report") != before, "another report")

        with caller.no_failures("a change of settings"):
            wait_for_greeting("good morning")
            wait_for_report()
        with caller.no_failures("an invalid setting"):
            client.kv_put("stock/settings/greeting/en", "hello")
            checks = ("--token-file", root, "-o", "json", "checks", "list", "--local")
            wait_for(lambda: "greeting/en" in run_coordctl(cluster, *checks, agent=stock.agent), "the check's output")
            client.kv_delete("stock/settings/greeting/en")
        with caller.no_failures("workers that exit or are killed"):
            index = client.instances("stock")[0].service.create_index
            for number in (signal.SIGTERM, signal.SIGKILL, signal.SIGTERM):
                stock.replace_worker(number, caller.turn)  # no other instance could repeat an interrupted call
            shop.replace_worker(signal.SIGKILL)
            assert client.instances("stock")[0].service.create_index == index
        with caller.no_failures("a killed leader"):
            cluster.leader(secret).kill()
            wait_for_greeting("good afternoon")
        with caller.no_failures("a restart of the caller's agent"):
            shop.agent.kill()
            caller.wait_for_calls()
            shop.agent.start()
            wait_for_report()
            wait_for(lambda: client.instances("shop"), "the caller's instance")
        caller.stopped.set()

        runs = json.loads(client.kv_get("shop/report/.done/turns").value)
        assert len(runs) == len(set(runs)) >= 2

        run_coordctl(
            cluster, "--token-file", root, "services", "maintenance", "on", f"stock-{stock.port}", agent=stock.agent
        )
        stock.reload()
        assert client.instances("stock") == ()
        run_coordctl(
            cluster, "--token-file", root, "services", "maintenance", "off", f"stock-{stock.port}", agent=stock.agent
        )
        wait_for(lambda: client.instances("stock"), "the end of the maintenance")

        stock.master.terminate()
        assert stock.master.wait(TIMEOUT_S) == 0
        wait_for(lambda: not client.instances("stock"), "the deregistration")


@pytest.mark.extended
@pytest.mark.needs("setpriv")
def test_instance_stays_registered_through_a_reload_if_the_master_registers(manual: ManualCluster) -> None:
    config = manual.directory / "gunicorn.conf.py"
    config.write_text(snippet("reference/services.md", "Reloading gunicorn"))
    with ExitStack() as stack, manual.client() as client:
        shop = start_shop(manual, documented_policy("shop", "stock"), stack, "--config", str(config))
        shop.wait_for_starts(3)
        (instance,) = wait_for(lambda: client.instances("shop"), "the registration")
        shop.reload()
        (reloaded,) = wait_for(lambda: client.instances("shop"), "a passing check")
        assert reloaded.service.create_index == instance.service.create_index
        shop.master.terminate()
        wait_for(lambda: not manual.agents[0].resolve("shop"), "the instance to leave DNS")


@pytest.mark.extended
@pytest.mark.needs("setpriv")
def test_lack_of_any_one_rule_is_reported(manual: ManualCluster) -> None:
    policy = documented_policy("shop", "stock")

    def is_reported() -> bool:
        with suppress(httpx.TransportError):
            HTTP.get(f"http://{shop.agent.address}:{shop.port}/upstream")
        return "from COORD_TOKEN_FILE" in shop.log.read_text()

    for rule in policy.strip().splitlines():
        with ExitStack() as stack:
            shop = start_shop(manual, policy.replace(rule, ""), stack, "-w", "1")
            wait_for(is_reported, f"a denial without {rule}")


@pytest.mark.extended
@pytest.mark.needs("setpriv")
@pytest.mark.parametrize("lost", ["agent", "quorum"])
def test_example_exits_on_sigterm_during_an_outage(cluster: ServerCluster, tmp_path: Path, lost: str) -> None:
    root = tmp_path / "root.token"
    run_coordctl(cluster, "acl", "bootstrap", "--out", root)
    secret = root.read_text().strip()
    with ExitStack() as stack:
        client = stack.enter_context(cluster.client(token=secret))
        shop = with_own_agent(cluster, root, "shop", "stock", stack)
        shop.agent.start()
        shop.wait_for_starts(3)
        wait_for(lambda: client.kv_get("shop/last-report"), "a report")
        for process in [shop.agent] if lost == "agent" else cluster.servers[:2]:
            process.kill()
        wait_for(
            lambda: "lock 'shop/report'" in shop.log.read_text() or "job 'shop" in shop.log.read_text(), "an error"
        )
        shop.master.terminate()
        assert shop.master.wait(TIMEOUT_S) == 0
        assert shop.log.read_text().count("Application shutdown complete") == 3, shop.log.read_text()


def test_example_is_short() -> None:
    assert len(EXAMPLE.read_text().splitlines()) <= 55


def test_application_is_tested_with_the_fixture_twice_in_one_process(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(snippet("python.md", "A test"))
    (tmp_path / "test_shop.py").write_text(TESTS_OF_THE_APPLICATION)
    environment = os.environ | {"SERVICE": "shop", "UPSTREAM": "stock", "PORT": "1", "PYTHONPATH": str(EXAMPLE.parent)}
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=5 * TIMEOUT_S)
    assert "2 passed" in done.stdout, done.stdout + done.stderr


def test_program_of_the_readme_runs_over_http(tmp_path: Path) -> None:
    (program,) = re.findall(r"```python\n(.*?)```", (DOCS.parent / "README.md").read_text(), re.S)
    with ServerCluster(tmp_path / "cluster", 1) as cluster, AgentProcess(cluster, "h1") as agent:
        cluster.bootstrap()
        agent.start()
        agent.register("web", port=8080)
        with cluster.client() as client:
            client.kv_put("app/limit", "10")
            wait_for(lambda: client.instances("web"), "the registration")
            environment = cluster.environment | {"COORD_SERVERS": "", "COORD_HTTP": agent.http}
            command = [sys.executable, "-W", "error", "-c", program.replace("connect()", "connect(timeout=60)")]
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
            assert (done.stdout, done.stderr) == ("[('127.0.0.1', 8080)]\n10\n", "")
            assert client.kv_get("report").value == b"done"
