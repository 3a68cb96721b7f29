"""An application's own clients and workers stay away from the real cluster, and work in each test of a run."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from coordd.testing import Cluster
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.processes

GUIDE = (Path(__file__).parents[3] / "docs/python.md").read_text(encoding="utf-8")
PLUGIN = 'pytest_plugins = ["coordd.testing.fixtures"]\n'

EARLY_APP = """
import os
from coordd.client import *

HTTP, SOCKET = os.environ["COORD_HTTP"], os.environ["REAL_SOCKET"]
blocking = {"HttpClient": connect(timeout=60), "copy": connect(dict(os.environ), timeout=60)}
asynchronous = {"AsyncHttpClient": connect_async(timeout=60)}
os.environ["COORD_AGENT"] = SOCKET
blocking |= {"Client": connect(timeout=60), "from_environment": Client.from_environment(timeout=60)}
asynchronous |= {"AsyncClient": connect_async(timeout=60), "from_environment": AsyncClient.from_environment(timeout=60)}
del os.environ["COORD_AGENT"]
default = connect({})
explicit = [connect(HTTP), connect(SOCKET), connect({"COORD_AGENT": SOCKET}), HttpClient(HTTP), Client(agent=SOCKET)]
caches = {kind: KvCache(client, "flags/").start() for kind, client in blocking.items()}
"""
EARLY_TESTS = """
import asyncio, time
import pytest
from coordd.client import *
from coordd.client import request_types
import app

def refused():
    return pytest.raises(TransportError, match=r"created at .*app.py:\\d+ without the address")

@pytest.mark.parametrize("kind", app.blocking)
def test_blocking_client_is_refused(coordd, kind):
    client = app.blocking[kind]
    for use in (
        lambda: client.kv_delete_prefix("flags/"),
        lambda: client.start(request_types.read(KvGet("flags/a"))).result(),
        lambda: client.lock("lock").acquire(),
        lambda: client.subscribe(KvGet("flags/a"), print),
        lambda: next(client.changes("flags/")),
        lambda: KvCache(client, "flags/").start(),
        lambda: Service(client, "web", wait_for_agent=False).start(),
        lambda: WorkQueue(client, "mails").take(),
    ):
        with refused():
            use()

@pytest.mark.parametrize("kind", app.blocking)
@pytest.mark.parametrize("member", ["value", "values"])
def test_running_cache_is_refused(coordd_server, kind, member):
    with refused():
        getattr(app.caches[kind], member)

@pytest.mark.parametrize("kind", app.asynchronous)
def test_asyncio_client_is_refused(coordd_server, kind):
    client = app.asynchronous[kind]
    async def run(use):
        await use()
    for use in (
        lambda: client.kv_delete_prefix("flags/"),
        lambda: client.lock("lock").acquire(),
        lambda: anext(client.subscribe(KvGet("flags/a"))),
        lambda: anext(client.observe("election")),
        lambda: AsyncKvCache(client, "flags/").start(),
        lambda: AsyncService(client, "web").start(),
    ):
        with refused():
            asyncio.run(run(use))

def test_client_of_the_default_address_is_refused(request):
    app.default._post = lambda *_: pytest.fail("a request was about to be sent")
    request.getfixturevalue("coordd_server")
    with refused():
        app.default.kv_get("flags/a")

def test_new_client_of_the_default_address_is_refused(coordd_server, monkeypatch):
    clients = [connect({"COORD_TOKEN": "x"})]
    for name in ("COORD_SERVERS", "COORD_HTTP"):
        monkeypatch.delenv(name)
    for client in (*clients, connect()):
        client._post = lambda *_: pytest.fail("a request was about to be sent")
        with pytest.raises(TransportError, match="without the address of the test's cluster"):
            client.kv_get("flags/a")

def test_explicit_address_is_used(coordd_server):
    assert all(client.kv_get("flags/a") for client in app.explicit)

def test_without_a_cluster_everything_works():
    assert all(client.kv_get("flags/a") for client in app.blocking.values())
    assert all(asyncio.run(client.kv_get("flags/a")) for client in app.asynchronous.values())
    assert all((cache.error, cache.value) == (None, {"a": "real"}) for cache in app.caches.values())

@pytest.mark.parametrize("kind", ["HttpClient", "Client"])
def test_locks_and_subscriptions_outlast_a_test(request, _shared_server, kind):
    client, values = app.blocking[kind], []
    subscription = client.subscribe(KvList(kind + "/"), lambda view: values.extend(p.value for p in view.value.pairs))
    with client.lock(kind + "-lock", ttl=9) as lock, _shared_server._in_environment():
        lowest = lock.left
        while (left := lock.left) and left < lowest + 1:
            lowest = min(lowest, left)
            time.sleep(0.02)
        lock.check()
        for value in (b"1", b"2"):
            app.explicit[0].kv_put(kind + "/key", value)
            while value not in values:
                assert not subscription.ended
                time.sleep(0.02)
    app.explicit[0].kv_delete(kind + "/key")

@pytest.mark.parametrize("kind", ["AsyncHttpClient", "AsyncClient"])
def test_asyncio_subscription_outlasts_a_test(_shared_server, kind):
    async def run():
        await anext(views := app.asynchronous[kind].subscribe(KvGet(kind)))
        with _shared_server._in_environment():
            app.explicit[0].kv_put(kind, "1")
            while not (await anext(views)).value.pairs:
                pass
        app.explicit[0].kv_delete(kind)
    asyncio.run(run())
"""

WORKER_TESTS = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from coordd.client import connect

def work():
    with connect(timeout=60) as client:
        client.kv_put("flags/a", "test")

def test_starts_the_fork_server():
    with ProcessPoolExecutor(1) as pool:
        assert pool.submit(abs, -1).result() == 1

def test_worker(coordd):
    with ProcessPoolExecutor(1) as pool:
        pool.submit(work).result()
    with connect(timeout=60) as client:
        assert client.kv_get("flags/a").value == b"test"

def test_start_method_is_restored():
    assert multiprocessing.get_start_method() == "forkserver"
"""

START_METHOD_TESTS = """
import multiprocessing
import pytest

@pytest.fixture(scope="session", autouse=True)
def use_fork():
    multiprocessing.set_start_method("fork", force=True)

def test_with_a_cluster(coordd_server):
    assert multiprocessing.get_start_method() == "fork"

def test_without_a_cluster():
    assert multiprocessing.get_start_method() == "fork"
"""

CLIENT_TESTS = """
import os
import pytest
from coordd.client import *

def test_connect_uses_http(coordd):
    assert (type(connect()), type(connect_async())) == (HttpClient, AsyncHttpClient)

def test_socket_is_used_on_request(coordd, monkeypatch):
    clients = [Client.from_environment(), connect(os.environ["COORD_AGENT"])]
    monkeypatch.setenv("COORD_HTTP", "as a file of settings may do")
    clients.append(connect())
    monkeypatch.delenv("COORD_HTTP")
    for client in (*clients, connect()):
        with client:
            assert (type(client), client.agent) == (Client, str(coordd.agents["local"].socket))

@pytest.mark.parametrize("number", "123")
def test_client_of_an_earlier_test_reaches_this_tests_agent(coordd, number):
    import app
    app.client.kv_put("number", number)
    with coordd.client(timeout=60) as client:
        assert client.kv_get("number").value == number.encode()
"""

WSGI_TESTS = """
import time
import pytest
import web
from coordd.client import connect

@pytest.mark.parametrize("limit", "123")
def test_application_has_this_tests_settings(app, limit):
    with connect(timeout=60) as client:
        assert web.settings.values == {}
        client.kv_put("web/limit", limit)
        while web.settings.values != {"limit": limit} or not client.instances("web"):
            time.sleep(0.02)

def test_application_has_stopped(coordd):
    with connect(timeout=60) as client:
        assert client.instances("web") == ()
"""


def run_project(directory: Path, **modules: str) -> None:
    """Run pytest in a shell that names a running cluster, and check that the cluster is unchanged."""
    for name, code in modules.items():
        (directory / f"{name}.py").write_text(code, encoding="utf-8")
    with Cluster() as real, real.agent() as agent, real.client(timeout=TIMEOUT_S) as client:
        client.kv_put("flags/a", "real")
        environment = real.environment | {"COORD_HTTP": agent.http, "REAL_SOCKET": str(agent.socket)}
        del environment["COORD_SERVERS"]
        command = [sys.executable, "-m", "pytest", "-qx", "-p", "no:cacheprovider", "--rootdir", directory, directory]
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, cwd=directory, timeout=5 * TIMEOUT_S
        )
        assert done.returncode == 0, done.stdout
        assert [(pair.key, pair.value) for pair in client.kv_list("flags/")] == [("flags/a", b"real")]
        assert client.instances("web") == ()


def test_client_from_before_the_plugin_is_refused_only_in_tests_with_a_cluster(tmp_path: Path) -> None:
    run_project(tmp_path, conftest=f"import app\n{PLUGIN}", app=EARLY_APP, test_it=EARLY_TESTS)


def test_worker_process_reaches_the_tests_cluster(tmp_path: Path) -> None:
    run_project(tmp_path, conftest=PLUGIN, test_it=WORKER_TESTS)


def test_start_method_that_a_fixture_sets_is_kept(tmp_path: Path) -> None:
    run_project(tmp_path, conftest=PLUGIN, test_it=START_METHOD_TESTS)


def test_connect_gives_an_http_client_that_works_in_later_tests(tmp_path: Path) -> None:
    app = "from coordd.client import connect\nclient = connect(timeout=60)"
    run_project(tmp_path, conftest=PLUGIN, app=app, test_it=CLIENT_TESTS)


def test_guides_pattern_for_wsgi_works_in_every_test(tmp_path: Path) -> None:
    web, fixture = (
        re.search(rf"```python\n(# {name}\n.*?)```", GUIDE, re.DOTALL) for name in ("web.py", "conftest.py")
    )
    assert web
    assert fixture
    run_project(tmp_path, conftest=fixture[1], web=web[1], test_it=WSGI_TESTS)
