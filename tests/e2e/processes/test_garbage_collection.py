"""Idle daemons free reference cycles, although they allocate too little for Python to start a collection."""

from pathlib import Path

from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for

_CREATE_CYCLES = """
import pathlib, threading, time, weakref

class Cycle:
    def __init__(self):
        self.itself = self

def create_cycles(Cycle=Cycle, pathlib=pathlib, threading=threading, time=time, weakref=weakref):
    while not pathlib.Path({begin!r}).exists():
        time.sleep(0.02)
    for _ in range(4):
        is_freed = threading.Event()
        cycle = weakref.ref(Cycle(), lambda _: is_freed.set())
        is_freed.wait()  # calling `cycle` during a collection would move the object to an old generation
    pathlib.Path({freed!r}).touch()

threading.Thread(target=create_cycles, daemon=True).start()
"""


def test_idle_server_and_agent_free_cycles(tmp_path: Path) -> None:
    begin, by_server, by_agent = (tmp_path / name for name in ("begin", "freed-by-server", "freed-by-agent"))
    with ServerCluster(tmp_path, 1) as cluster, AgentProcess(cluster, "a") as agent:
        cluster.bootstrap(preload=[_CREATE_CYCLES.format(begin=str(begin), freed=str(by_server))])
        agent.start(_CREATE_CYCLES.format(begin=str(begin), freed=str(by_agent)))
        begin.touch()
        wait_for(by_server.exists, "the server to free the cycles")
        wait_for(by_agent.exists, "the agent to free the cycles")
