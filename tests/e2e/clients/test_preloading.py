"""Caches that a web server opens before it forks are current in each worker."""

import json
import os
import signal
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

from tests.e2e.manual.cluster import ManualCluster
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

APP = """
import json, os
from coordd.client import Client, HttpClient, KvCache

clients = HttpClient({http!r}, token_file={token!r}), Client(agent={socket!r}, token_file={token!r})
caches = [KvCache(client, "report/").__enter__() for client in clients]
loaded_in = os.getpid()

def application(environ, start_response):
    assert os.getpid() != loaded_in
    start_response("200 OK", [])
    return [json.dumps([os.getpid(), [str(cache.error or cache.values["color"]) for cache in caches]]).encode()]
"""


def test_preloaded_caches_are_current_in_each_worker(manual: ManualCluster, tmp_path: Path) -> None:
    agent, (port,) = manual.agents[0], own_ports(1)
    (tmp_path / "app.py").write_text(
        APP.format(http=agent.http, socket=str(agent.socket), token=str(manual.report_token))
    )
    command = [sys.executable, "-m", "gunicorn", "app", "--preload", "-w2", "-t0", "--bind", f"127.0.0.1:{port}"]
    seen: dict[int, list[str]] = {}

    def all_show(color: str) -> bool:
        assert master.poll() is None
        with suppress(ConnectionRefusedError), closing(HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as idle:
            idle.connect()  # occupies one worker, so that the other one answers too
            for connection in (HTTPConnection("127.0.0.1", port, TIMEOUT_S), idle):
                with closing(connection):
                    connection.request("GET", "/")
                    worker, colors = json.load(connection.getresponse())
                seen[worker] = colors
        return list(seen.values()) == [[color, color]] * 2

    with manual.http_client() as client:
        client.kv_put("report/color", "red")
        master = subprocess.Popen(
            command, cwd=tmp_path, env=os.environ | {"HOME": str(tmp_path)}, start_new_session=True
        )
        try:
            for color in ("red", "green", "blue"):
                client.kv_put("report/color", color)
                wait_for(lambda color=color: all_show(color), f"{color} in both workers")
        finally:
            print(seen)
            os.killpg(master.pid, signal.SIGKILL)
            master.wait()
