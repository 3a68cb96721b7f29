"""The modules that a short program loads, and when it loads them."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from coordd.testing import Cluster, LocalAgent
from coordd.testing.programs import clean_environment
from tests.support.waiting import TIMEOUT_S

UNNEEDED = {"asyncio", "ssl", "hashlib", "hmac", "coordd.messages.peer", "coordd.client._sync.caches"}
READ = """
import gc, sys
from coordd.client import connect
from coordd.messages.decoders import LazyDecoder

with connect(sys.argv[1]) as client:
    client.kv_get("a")
print(*sys.modules)
print(sum("decode" in vars(item) for item in gc.get_objects() if type(item) is LazyDecoder))
"""
USE_AFTER_CONNECT = """
import queue, sys
from coordd.client import KvGet, connect

with connect(sys.argv[1]) as client:
    loaded = set(sys.modules)
    client.kv_put("a", "b")
    client.kv_list()
    views = queue.SimpleQueue()
    client.subscribe(KvGet("a"), views.put)
    views.get()
    with client.lock("lock"), client.election("election"):
        client.kv_delete("a")
print(*sys.modules.keys() - loaded)
"""
FORK_DURING_IMPORT = """
import os, signal, sys, threading
from coordd.client import connect

is_importing, is_forking = threading.Event(), threading.Event()

def pause(event, arguments):
    if event == "import" and arguments[0] in ("zmq", "httptools"):
        is_importing.set()
        is_forking.wait()

sys.addaudithook(pause)
os.register_at_fork(before=is_forking.set)
threading.Thread(target=lambda: connect(sys.argv[1]).close()).start()
is_importing.wait()
if os.fork() == 0:
    signal.alarm(30)
    with connect(sys.argv[1]) as client:
        client.kv_get("a")
    os._exit(0)
print(os.wait()[1])
"""


@pytest.fixture(scope="module")
def agent() -> Iterator[LocalAgent]:
    with Cluster() as cluster, cluster.agent() as running:
        yield running


def run(code: str, agent: LocalAgent, transport: str) -> str:
    command = [sys.executable, "-c", code, agent.http if transport == "http" else str(agent.socket)]
    environment = clean_environment(agent.directory)
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("transport", "other_client"),
    [("socket", {"httptools", "coordd.client.http_client"}), ("http", {"zmq", "coordd.client.protocol.core"})],
)
def test_read_loads_one_client_and_few_decoders(agent: LocalAgent, transport: str, other_client: set[str]) -> None:
    modules, decoders = run(READ, agent, transport).splitlines()
    assert not set(modules.split()) & (UNNEEDED | other_client)
    assert int(decoders) <= 3


@pytest.mark.parametrize("transport", ["socket", "http"])
def test_client_imports_nothing_after_connect(agent: LocalAgent, transport: str) -> None:
    assert run(USE_AFTER_CONNECT, agent, transport).split() == []


@pytest.mark.parametrize("transport", ["socket", "http"])
def test_child_can_connect_after_a_fork_during_the_first_connect(agent: LocalAgent, transport: str) -> None:
    assert run(FORK_DURING_IMPORT, agent, transport) == "0\n"
