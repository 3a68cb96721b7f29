"""`HttpClient` under real gevent, patched before or after the import. Each program has a process of its own."""

import json
import os
import pickle
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace

import pytest

from coordd.client import ServiceHealth
from tests.e2e.clients.deployment import Deployment, deploy
from tests.support.certificates import self_sign
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [pytest.mark.xdist_group("gevent"), pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[3]
PATCH = "from gevent import monkey; monkey.patch_all()\n"
IMPORT = "from coordd.client import *\n"

CONTRACT = """
import asyncio, itertools, json, pickle, sys
from urllib.request import ProxyHandler, Request, build_opener
from tests.e2e.clients import faults, rounds, trial

trial._numbers = itertools.count(int(sys.argv[2]))
deployment = pickle.loads(bytes.fromhex(sys.argv[1]))
request = Request(f"{deployment.agent.http}/v1/agent/services", headers={"X-Consul-Token": rounds.ROOT_TOKEN})
deployment.agent.services = lambda: json.load(build_opener(ProxyHandler({})).open(request))
trials = asyncio.run(rounds.run_round(deployment, faults.NO_FAULT, [trial.Variant("HttpClient")]))
if failures := [each.failure for each in trials.values() if each.failure]:
    raise BaseExceptionGroup("failed cases", failures)
"""

USED_BEFORE_PATCH = f"""
import threading
from coordd.client import request_types
from coordd.client._sync.shell import sleep

client = connect(timeout={TIMEOUT_S})
with client.lock("app-early", ttl=3600):
    pass
for thread in set(threading.enumerate()) - {{threading.current_thread()}}:
    thread.join()
{PATCH}
import gevent

def lock():
    with client.lock("app-early", ttl=3600):
        pass

read = request_types.read(KvGet("app-early"))
for call in (lambda: client.ask(read), lambda: sleep(0.01), lock, lambda: client.start(read).result()):
    other = gevent.spawn(int)
    call()
    assert other.dead, "the call has blocked other greenlets"
"""

RATE_LIMIT_FROM_BEFORE_PATCH = f"""
limit = RateLimit(connect(timeout={TIMEOUT_S}), "app-rate", 200, ttl=3600)
{PATCH}
import gevent

with limit:
    gevent.joinall([gevent.spawn(limit.wait) for _ in range(20)], raise_error=True)
"""

SIGNAL_IN_RENEWER = f"""
import signal, time

client = connect(timeout={TIMEOUT_S})
with client.lock("app-signal", ttl=3600) as lock:
    renewals = client.renewer._renewals

    def interrupt():
        del renewals.due
        signal.raise_signal(signal.SIGINT)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    renewals.due = interrupt
    try:
        client.renewer.resume()
        time.sleep({TIMEOUT_S / 4})
        raise SystemExit("the interrupt was lost")
    except KeyboardInterrupt:
        client.renewer.lose(lock._held(), "a test")
    assert lock.lost.wait({TIMEOUT_S / 4})
    raise SystemExit
"""

FORK = f"""
import gc, os, traceback
from greenlet import greenlet
from coordd.client import request_types
from coordd.client.connections.http_exchange import Exchange
from coordd.client.http_client import HttpSubscribed
from tests.support.waiting import wait_for

def running_loops():
    frames = [each.gr_frame for each in gc.get_objects() if isinstance(each, greenlet) and each.gr_frame]
    files = {{os.path.basename(frame.f_code.co_filename) for top in frames for frame, _ in traceback.walk_stack(top)}}
    return sorted(files & {{"ephemeral.py", "renewer.py"}})

def polls():
    return [each for each in gc.get_objects() if isinstance(each, HttpSubscribed) and not each.ended]

name, views, sent = f"app-{{os.getpid()}}", [], []
client, locker = connect(timeout={TIMEOUT_S}), connect(timeout={TIMEOUT_S})
with Service(client, name, ttl=3), locker.lock(name, ttl=3600), KvCache(client, name + "/") as cache:
    subscription = locker.subscribe(KvGet(name), views.append)
    wait_for(lambda: views, "the first view")
    assert len(running_loops()) == len(polls()) == 2
    pending = [client.start(request_types.read(KvGet(name))) for _ in range(20)]
    if not (child := os.fork()):
        parts = Exchange.parts
        Exchange.parts = lambda exchange: sent.append(exchange) or parts(exchange)
        wait_for(lambda: not running_loops(), "the parent's loops to exit")
        assert "parent" in str(pending[-1].exception({TIMEOUT_S}))
        assert polls() == [subscription]
        wait_for(lambda: len(sent) > 1, "the child's second poll")
        assert all(each._pool is locker._pool and each._ask.body.query == KvGet(name) for each in sent)
        assert len(views) == 1
        client.kv_put(name, "child")
        wait_for(lambda: cache.values and len(views) == 2 and not subscription.error, "the change in the child")
        locker.close()
        assert subscription.ended
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    assert not any(each.exception({TIMEOUT_S}) for each in pending)
    wait_for(lambda: cache.values and len(views) == 2, "the change in the parent")
"""

FORK_DURING_READS = f"""
import gevent, gevent.event, os
from tests.support.waiting import wait_for

name, values, leaders, forked = f"app-{{os.getpid()}}", [], [], gevent.event.Event()
client = connect(timeout={TIMEOUT_S})

def store(view):
    values.append(None)
    forked.wait()
    values.append(client.kv_get(name).value)

client.kv_put(name, "1")
client.subscribe(KvGet(name), store)
observer = gevent.spawn(leaders.extend, client.observe(name))
wait_for(lambda: values and leaders, "the first results")
if not (child := os.fork()):
    forked.set()
    wait_for(lambda: b"1" in values, "the interrupted callback to be repeated")
    with client.election(name, "child", ttl=3600):
        wait_for(lambda: observer.dead or leaders[-1], "the leader")
    os._exit(observer.dead)
assert os.waitpid(child, 0)[1] == 0
"""

FORK_IN_CALLBACK = f"""
import multiprocessing, os
from tests.support.waiting import wait_for

client, exit_codes, parent = connect(timeout={TIMEOUT_S}), [], os.getpid()

def job():
    os._exit(0 if all(each.ended for each in subscriptions) else 1)

def start_job(view):
    if os.getpid() == parent:
        wait_for(lambda: len(subscriptions) == 2, "both subscriptions")
        (process := multiprocessing.get_context("fork").Process(target=job)).start()
        process.join()
        exit_codes.append(process.exitcode)

subscriptions = []
subscriptions += [client.subscribe(KvGet("app-job"), callback) for callback in (start_job, lambda view: None)]
wait_for(lambda: exit_codes, "the job")
assert exit_codes == [0]
"""

JOB = f"""
import gevent, os, signal, sys, time
from tests.support.waiting import wait_for

client, steps = connect(timeout={TIMEOUT_S}), []

def job(work):
    return PeriodicJob(client, f"app-{{os.getpid()}}", 10**10, work, ttl=3600)
"""

SIGNAL_IN_JOB = f"""
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
with job(lambda run: signal.raise_signal(signal.SIGTERM)):
    time.sleep({TIMEOUT_S / 4})
sys.exit("the signal was lost")
"""

TIMEOUT_IN_JOB = """
def work(run):
    steps.append(run.token)
    with gevent.Timeout(0.01):
        time.sleep(1)

with job(work):
    wait_for(lambda: len(steps) > 1, "the second attempt")
"""

FORK_DURING_JOB = """
def work(run):
    steps.append("first")
    wait_for(lambda: "fork" in steps, "the fork")
    time.sleep(0.01)  # the child's copy may first return from a wait that was over at the fork
    steps.append("last")

with job(work):
    wait_for(lambda: steps, "the run")
    child = os.fork()
    steps.append("fork")
    if not child:
        time.sleep(1)
        os._exit("last" in steps)
assert (os.waitpid(child, 0)[1], steps[-1]) == (0, "last")
"""

SUBSCRIBING_APP = """
import json
values = []
connect().subscribe(KvGet("app-mode"), lambda view: values.append(view.value.pairs[0].value.decode()))

def application(environ, start_response):
    start_response("200 OK", [])
    return [json.dumps(values).encode()]
"""

FORK_DURING_HANDSHAKE = f"""
import faulthandler, os, time
client = connect(timeout={TIMEOUT_S})

def in_child(work):
    if not (pid := os.fork()):
        work()
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0

def read():
    faulthandler.dump_traceback_later({TIMEOUT_S}, exit=True)
    client.kv_get("app-mode")

def subscribe_and_fork():
    client.subscribe(KvGet("app-mode"), lambda view: None)
    time.sleep(step / 10_000)
    in_child(read)

for step in range(50):
    in_child(subscribe_and_fork)  # OpenSSL takes most of its locks in the first handshake of a process
"""

LOCKING_APP = f"""
import json
client = connect(timeout={TIMEOUT_S})
import coordd.client._sync.caches
coordd.client._sync.caches.STALE_S = {TIMEOUT_S}  # the first read outlasts a stall
cache = KvCache(client, "app-settings/").__enter__()

def application(environ, start_response):
    with client.lock("app-color", ttl=3600):
        start_response("200 OK", [])
    return [json.dumps(str(cache.error or cache.values["color"])).encode()]
"""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deploy(tmp_path_factory.mktemp("gevent")) as deployment:
        yield deployment


@pytest.fixture(scope="module")
def environments(deployment: Deployment) -> dict[str, dict[str, str]]:
    """Return an application's variables, by URL scheme."""
    agent, address = deployment.agent, f"127.0.0.1:{own_ports(1)[0]}"
    self_sign(certificate := agent.directory / "tls.crt", key := agent.directory / "tls.key", "agent", "localhost")
    agent.stop()
    agent.configure(
        f'token_file = "token"\nhttp.address = "{agent.http.removeprefix("http://")}"\n'
        f'http.tls = {{address = "{address}", cert_file = "{certificate}", key_file = "{key}"}}'
    )
    agent.start()
    http = os.environ | {"COORD_HTTP": agent.http, "COORD_TOKEN_FILE": str(deployment.token_file)}
    tls = {
        "COORD_HTTP": f"https://{address}",
        "COORD_HTTP_CA_FILE": str(certificate),
        "COORD_HTTP_SERVER_NAME": "localhost",
    }
    return {"http": http, "https": http | tls}


@pytest.fixture
def environment(environments: dict[str, dict[str, str]], request: pytest.FixtureRequest) -> dict[str, str]:
    return environments[getattr(request, "param", "http")]


both_schemes = pytest.mark.parametrize("environment", ["http", "https"], indirect=True)


@contextmanager
def python(environment: dict[str, str], *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, *arguments], cwd=ROOT, env=environment, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def gunicorn(environment: dict[str, str], directory: Path, source: str) -> Iterator[int]:
    """Serve an application and yield its port. The server must then exit on SIGTERM."""
    (directory / "app.py").write_text(source)
    (port,) = own_ports(1)
    options = "--preload", "-kgevent", "-t0", f"--bind=127.0.0.1:{port}", f"--chdir={directory}"
    with python(environment | {"HOME": str(directory)}, "-m", "gunicorn", *options, "app") as master:
        yield port
        master.terminate()
        assert master.wait(TIMEOUT_S) == 0


def get(port: int) -> object:
    with suppress(ConnectionRefusedError), closing(HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as connection:
        connection.request("GET", "/")
        return json.load(connection.getresponse())
    return None


@pytest.mark.parametrize("prelude", [PATCH + IMPORT, IMPORT + PATCH], ids=["patch-first", "import-first"])
def test_contract_holds(deployment: Deployment, environment: dict[str, str], prelude: str) -> None:
    agent = deployment.agent
    addresses = SimpleNamespace(
        cluster=SimpleNamespace(
            servers=[SimpleNamespace(address=each.address) for each in deployment.cluster.servers],
            seeds=deployment.cluster.seeds,
        ),
        agent=SimpleNamespace(http=agent.http, socket=agent.socket, node=agent.node),
        create_token=[deployment.create_token()].pop,
        token_file=deployment.token_file,
    )
    first_trial = 1 if prelude.startswith(PATCH) else 1000  # the runs share a cluster
    with python(environment, "-c", prelude + CONTRACT, pickle.dumps(addresses).hex(), str(first_trial)) as program:
        assert program.wait(5 * TIMEOUT_S) == 0


@both_schemes
def test_client_from_before_the_patch_blocks_no_greenlet(environment: dict[str, str]) -> None:
    with python(environment, "-c", IMPORT + USED_BEFORE_PATCH) as program:
        assert program.wait(2 * TIMEOUT_S) == 0


def test_rate_limit_from_before_the_patch_serves_greenlets(environment: dict[str, str]) -> None:
    with python(environment, "-c", IMPORT + RATE_LIMIT_FROM_BEFORE_PATCH) as program:
        assert program.wait(TIMEOUT_S) == 0


def test_signal_in_the_renewer_reaches_the_program_and_losses_are_still_reported(environment: dict[str, str]) -> None:
    with python(environment, "-c", PATCH + IMPORT + SIGNAL_IN_RENEWER) as program:
        assert program.wait(TIMEOUT_S) == 0


@pytest.mark.parametrize("source", [SIGNAL_IN_JOB, TIMEOUT_IN_JOB, FORK_DURING_JOB], ids=["signal", "timeout", "fork"])
def test_periodic_job_handles_an_interrupted_run(environment: dict[str, str], source: str) -> None:
    with python(environment | {"GEVENT_RESOLVER": "block"}, "-c", PATCH + IMPORT + JOB + source) as program:
        assert program.wait(2 * TIMEOUT_S) == 0


@both_schemes
def test_forked_child_continues_only_subscriptions(
    environment: dict[str, str], capfd: pytest.CaptureFixture[str]
) -> None:
    # gevent's default resolver uses native threads, so a greenlet that resolves at the fork never wakes in the child.
    with python(environment | {"GEVENT_RESOLVER": "block"}, "-c", PATCH + IMPORT + FORK) as program:
        assert program.wait(3 * TIMEOUT_S) == 0
    assert "Traceback" not in capfd.readouterr().err


def test_forked_child_continues_interrupted_readers(environment: dict[str, str]) -> None:
    with python(environment | {"GEVENT_RESOLVER": "block"}, "-c", PATCH + IMPORT + FORK_DURING_READS) as program:
        assert program.wait(3 * TIMEOUT_S) == 0


def test_child_of_a_callback_continues_no_subscription(environment: dict[str, str]) -> None:
    with python(environment, "-c", PATCH + IMPORT + FORK_IN_CALLBACK) as program:
        assert program.wait(3 * TIMEOUT_S) == 0


@both_schemes
@pytest.mark.parametrize("prelude", [PATCH + IMPORT, IMPORT], ids=["app-patches", "worker-patches"])
def test_subscription_continues_in_a_preloaded_worker(
    deployment: Deployment, environment: dict[str, str], tmp_path: Path, prelude: str
) -> None:
    deployment.admin.kv_put("app-mode", "a")
    with gunicorn(environment, tmp_path, prelude + SUBSCRIBING_APP) as port:
        wait_for(lambda: get(port) == ["a"], "the first value")
        deployment.admin.kv_put("app-mode", "b")
        wait_for(lambda: get(port) == ["a", "b"], "the change")


def test_fork_during_a_handshake_does_not_block_the_child(environments: dict[str, dict[str, str]]) -> None:
    """The master of `gunicorn --preload` has real threads, because only its workers patch."""
    with python(environments["https"], "-c", IMPORT + FORK_DURING_HANDSHAKE) as program:
        assert program.wait(3 * TIMEOUT_S) == 0


@both_schemes
def test_preloaded_worker_has_locks_and_caches(
    deployment: Deployment, environment: dict[str, str], tmp_path: Path
) -> None:
    deployment.admin.kv_put("app-settings/color", "red")
    with gunicorn(environment, tmp_path, IMPORT + LOCKING_APP) as port:
        assert wait_for(lambda: get(port), "the first response") == "red"
        deployment.admin.kv_put("app-settings/color", "green")
        wait_for(lambda: get(port) == "green", "the change")


def test_wsgi_example_registers_until_it_exits(
    deployment: Deployment, environment: dict[str, str], tmp_path: Path
) -> None:
    modules = dict(re.findall(r"```python\n# (\w+)\.py\n(.*?)```", (ROOT / "docs/python.md").read_text(), re.DOTALL))
    (tmp_path / "web.py").write_text(modules["web"].replace('"web', '"app-web'))
    with gunicorn(environment, tmp_path, modules["wsgi"]) as port:
        wait_for(lambda: deployment.admin.instances("app-web"), "the registration")
        deployment.admin.kv_put("app-web/limit", "2")
        wait_for(lambda: get(port) == {"limit": "2"}, "the setting")
    wait_for(lambda: not deployment.admin.read(ServiceHealth("app-web")).value.entries, "the deregistration")
