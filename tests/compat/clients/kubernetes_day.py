"""A day of Kubernetes' controllers in ten minutes, with leader kills: python -m tests.compat.clients.kubernetes_day
[SECONDS]

An API server stores its data in coordd, through two agents. Deployments are created and deleted, clients update
config maps, and the leader is killed twice a minute. No acknowledged update may be lost, a watch must see each
object's updates in order, and the API server must log no storage error.

The test runs in its own network namespace. It needs root, and kube-apiserver from conda-forge.
"""

import contextlib
import json
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.compat.clients.api_server import MAPS, TOKEN, Client, api_server
from tests.compat.clients.kubernetes_cluster import STORAGE_ERRORS, installed, run_isolated
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

__all__ = ["run"]

WRITERS, KILL_EVERY_S = 6, 30.0
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
CONTROLLERS = "kube-controller-manager --kubeconfig=admin.json --leader-elect=false --cert-dir=manager --secure-port=0"


def deployment(name: str) -> dict[str, Any]:
    labels = {"app": name}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "image": "a"}]}}
    return {"metadata": {"name": name}, "spec": {"replicas": 3, "selector": {"matchLabels": labels}, "template": pod}}


class Workload:
    """Clients of the API server, which record acknowledged updates and watch events."""

    def __init__(self, port: int, seconds: float) -> None:
        self.port = port
        self.until = time.monotonic() + seconds
        self.acknowledged: dict[str, int] = {}
        self.watched: dict[str, list[int]] = {}
        self.errors = Counter[str]()
        self.writes = 0

    def update(self, number: int) -> None:
        client, name, value = Client(self.port), f"day{number}", 0
        client.ask("POST", MAPS, {"metadata": {"name": name}, "data": {"value": "0"}})
        while time.monotonic() < self.until:
            value += 1
            try:
                client.ask("PUT", f"{MAPS}/{name}", {"metadata": {"name": name}, "data": {"value": str(value)}})
                self.acknowledged[name] = value
                self.writes += 1
            except RuntimeError as error:
                self.errors[str(error)[:200]] += 1

    def deploy(self) -> None:
        client, number = Client(self.port), 0
        while time.monotonic() < self.until:
            try:
                client.ask("POST", DEPLOYMENTS, deployment(f"app{number}"))
                if number >= 10:
                    client.ask("DELETE", f"{DEPLOYMENTS}/app{number - 10}")
            except RuntimeError as error:
                self.errors[str(error)[:200]] += 1
            number += 1
            time.sleep(1)

    def watch(self, revision: str) -> None:
        while time.monotonic() < self.until + TIMEOUT_S:
            with contextlib.suppress(OSError):  # the API server has exited
                for line in Client(self.port).lines(f"{MAPS}?watch=1&resourceVersion={revision}"):
                    changed = json.loads(line)["object"]
                    revision = changed["metadata"]["resourceVersion"]
                    if "value" in changed.get("data", {}):
                        self.watched.setdefault(changed["metadata"]["name"], []).append(int(changed["data"]["value"]))
            time.sleep(0.2)


def _inside(seconds: float) -> None:
    with tempfile.TemporaryDirectory() as name, ServerCluster(Path(name) / "servers") as cluster, ExitStack() as stack:
        cluster.bootstrap()
        directory, addresses = Path(name), []
        for agent in (AgentProcess(cluster, "a"), AgentProcess(cluster, "b")):
            addresses.append(f"127.0.0.1:{own_ports(1)[0]}")
            with (agent.directory / "agent.toml").open("a") as settings:
                settings.write(f'[etcd]\naddress = "{addresses[-1]}"\nprogress_s = 5\n')
            agent.start()
            stack.callback(agent.kill)
        port = stack.enter_context(api_server(["--etcd-servers=http://" + ",http://".join(addresses)], directory))
        at = {"server": f"https://127.0.0.1:{port}", "insecure-skip-tls-verify": True}
        user = {"clusters": [{"name": "c", "cluster": at}], "users": [{"name": "u", "user": {"token": TOKEN}}]}
        context = {"contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}], "current-context": "x"}
        (directory / "admin.json").write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **user, **context}))
        words = CONTROLLERS.split()
        with (directory / "manager.log").open("wb") as log:
            manager = subprocess.Popen([installed() / words[0], *words[1:]], cwd=directory, stdout=log, stderr=log)
        stack.callback(manager.wait)
        stack.callback(manager.kill)

        workload = Workload(port, seconds)
        begin = Client(port).ask("GET", MAPS)["metadata"]["resourceVersion"]
        threading.Thread(target=workload.watch, args=(begin,), daemon=True).start()
        pool = stack.enter_context(ThreadPoolExecutor(WRITERS + 1))
        workers = [pool.submit(workload.deploy), *(pool.submit(workload.update, number) for number in range(WRITERS))]
        while time.monotonic() + KILL_EVERY_S < workload.until:
            time.sleep(KILL_EVERY_S)
            leader = cluster.leader()
            leader.kill()
            leader.start()
        for worker in workers:
            worker.result()
        assert Client(port).ask("GET", DEPLOYMENTS)["items"], "no deployment was created"
        stored = {item["metadata"]["name"]: item["data"] for item in Client(port).ask("GET", MAPS)["items"]}
        print(f"{workload.writes} updates; refused: {dict(workload.errors) or 'none'}", flush=True)
        assert len(workload.acknowledged) == WRITERS
        for name_of_map, value in workload.acknowledged.items():
            assert int(stored[name_of_map]["value"]) >= value, f"{name_of_map} has lost an update"
        wait_for(
            lambda: all(str(workload.watched[item][-1]) == stored[item]["value"] for item in workload.acknowledged),
            "the watch's last events",
        )
        for values in workload.watched.values():
            assert values == sorted(set(values)), "a watch got duplicate or reordered events"
        complaints = set(re.findall(STORAGE_ERRORS, (directory / "log").read_text()))
        assert not complaints, "\n".join(sorted(complaints)[:20])


def run(seconds: float = 600) -> bool:
    return run_isolated("tests.compat.clients.kubernetes_day", str(seconds), "inside")


if __name__ == "__main__":
    if sys.argv[2:]:
        _inside(float(sys.argv[1]))
    else:
        sys.exit(not run(*map(float, sys.argv[1:])))
