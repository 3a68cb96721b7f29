"""The Helm chart on a real Kubernetes, with the commands of docs/kubernetes.md: python -m tests.compat.clients helm

The chart installs the last release, upgrades it to this checkout, rolls back, upgrades again, scales up, and is
reinstalled. A client writes a new key several times a second meanwhile. No acknowledged write may be lost, and no Secret
may change. A pod logs in with its service account token. The requirements are those of kubernetes_cluster.py, and curl.
"""

import contextlib
import http.client
import itertools
import json
import sys
import tempfile
import threading
import time
from pathlib import Path

from tests.compat.clients.containers import build_image
from tests.compat.clients.deployment import START_TIMEOUT_S
from tests.compat.clients.kubernetes_cluster import (
    CAN_STOP,
    IMAGE,
    Node,
    documented_commands,
    on_node,
    require_needs,
    run_in_cluster,
)
from tests.support.packages import LeftOutError, conda_programs
from tests.support.released import LAST_RELEASE, is_in_history, unpack
from tests.support.waiting import wait_for

__all__ = ["run"]

RELEASED_IMAGE = f"localhost/coordd-tests:{LAST_RELEASE}"
WITHOUT_CAN_STOP = "a5af06c4"
"""The last release whose image lacks `can-stop`."""
UPGRADE = "helm upgrade coordd configs/helm/coordd --reset-then-reuse-values"
ROLLED_OUT = "kubectl rollout status statefulset/coordd; kubectl rollout status daemonset/coordd-agent"
WRITE_INTERVAL_S = 0.05
POD = """
apiVersion: v1
kind: Pod
metadata: {name: shop}
spec:
  serviceAccountName: shop
  terminationGracePeriodSeconds: 0
  containers:
    - {name: shop, image: %s, command: [sleep, infinity], volumeMounts: [{name: identity, mountPath: /identity}]}
  volumes:
    - {name: identity, projected: {sources: [{serviceAccountToken: {audience: coordd, path: jwt}}]}}
"""
LOGIN = """
import http.client, json, pathlib

def send(method, path, body, token=""):
    connection = http.client.HTTPConnection("coordd-agent:8500", timeout=60)
    connection.request(method, path, json.dumps(body), {"X-Consul-Token": token})
    response = connection.getresponse()
    return response.status, response.read()

def log_in(file):
    return send("POST", "/v1/acl/login", {"AuthMethod": "kubernetes", "BearerToken": pathlib.Path(file).read_text()})

status, body = log_in("/identity/jwt")
assert status == 200, body
for service, expected in (("shop", 200), ("bank", 403)):
    response = send("PUT", "/v1/agent/service/register", {"Name": service}, json.loads(body)["SecretID"])
    assert response[0] == expected, response
response = log_in("/var/run/secrets/kubernetes.io/serviceaccount/token")
assert response[0] == 403, response
"""
"""Runs in the pod, which may register only its own service. Its token for the API server has another audience."""


def _request(address: str, method: str, path: str, token: str, body: str | None = None) -> tuple[int, str]:
    """Return the status and body of an agent's response. The status is 0 if there was no response."""
    with contextlib.closing(http.client.HTTPConnection(address, 8500, timeout=10)) as connection:
        try:
            connection.request(method, path, body, {"X-Consul-Token": token})
            response = connection.getresponse()
            return response.status, response.read().decode().strip()
        except (OSError, http.client.HTTPException):
            return 0, ""


class Writer(threading.Thread):
    """Writes a new key each time, so that no later write can hide a loss."""

    def __init__(self, address: str, token: str) -> None:
        super().__init__(daemon=True)
        self.address, self._token = address, token
        self.acknowledged: list[str] = []

    def run(self) -> None:
        for number in itertools.count():
            key = f"load/{number}"
            if _request(self.address, "PUT", f"/v1/kv/{key}", self._token, "x") == (http.client.OK, "true"):
                self.acknowledged.append(key)
            time.sleep(WRITE_INTERVAL_S)

    def assert_no_loss(self) -> None:
        before = len(self.acknowledged)
        wait_for(lambda: len(self.acknowledged) > before, "a write", timeout_s=START_TIMEOUT_S)
        expected = set(self.acknowledged)
        status, keys = _request(self.address, "GET", "/v1/kv/load/?keys&consistent", self._token)
        assert status == http.client.OK, keys
        lost = expected - set(json.loads(keys))
        assert not lost, f"lost writes: {sorted(lost)}"


class Release:
    """An installed release under write load."""

    def __init__(self, node: Node) -> None:
        self._node, self._page = node, documented_commands()
        node.environment["PATH"] += f":{conda_programs('helm', 'kubernetes-helm')}"
        node.environment["IMAGE"] = RELEASED_IMAGE
        install = self._page["Install with Helm"]
        self._ctl = next(line for line in install.splitlines() if line.startswith("ctl()"))
        self._token = node.shell(f'{install}\necho "$COORD_TOKEN"').splitlines()[-1]
        node.environment.update(COORD_TOKEN=self._token, IMAGE=IMAGE)
        self._secrets = self._read_secrets()
        self._writer = Writer(self._agent_address(), self._token)
        self._writer.start()
        self.shell("ctl services register web --port 80")
        self.check("installed", RELEASED_IMAGE)

    def shell(self, script: str) -> str:
        return self._node.shell(f"{self._ctl}\n{script}")

    def _agent_address(self) -> str:
        return self.shell("kubectl get service coordd-agent -o jsonpath='{.spec.clusterIP}'")

    def _read_secrets(self) -> str:
        return self.shell("kubectl get secret coordd coordd-agent coordd-management -o jsonpath='{.items[*].data}'")

    def check(self, step: str, image: str) -> None:
        self.shell(ROLLED_OUT)
        pods = "--selector 'app in (coordd, coordd-agent)' -o jsonpath='{.items[*].spec.containers[*].image}'"
        assert set(self.shell(f"kubectl get pod {pods}").split()) == {image}
        assert self._read_secrets() == self._secrets
        self._writer.assert_no_loss()
        assert _request(self._writer.address, "PUT", "/v1/kv/anonymous", "", "x")[0] == http.client.FORBIDDEN
        wait_for(
            lambda: '"web"' in _request(self._writer.address, "GET", "/v1/health/service/web?passing", self._token)[1],
            "the agent's service to be healthy",
            timeout_s=START_TIMEOUT_S,
        )
        print(f"{step}: {len(self._writer.acknowledged)} writes, none lost", flush=True)

    def upgrade_and_roll_back(self) -> None:
        upgrade = self._page["Upgrade with Helm"]
        if LAST_RELEASE == WITHOUT_CAN_STOP:
            upgrade = upgrade.replace(CAN_STOP, "kubectl wait --for=condition=Ready pod -l app=coordd")
        self.shell(upgrade)
        self.check("upgraded", IMAGE)
        # The rollback must not bring the previous secret back.
        self.shell(self._page["Rotate the secret"])
        rotated = self._read_secrets()
        assert rotated != self._secrets
        self._secrets = rotated
        self.check("rotated the secret", IMAGE)
        self.shell(self._page["Roll back with Helm"])
        self.check("rolled back", RELEASED_IMAGE)
        self.shell(upgrade)
        self._node.await_shell(f"{self._ctl}\nctl operator upgrade finalize")
        self.check("upgraded and finalized", IMAGE)

    def log_in_from_a_pod(self) -> None:
        self.shell(f"AGENT={self._writer.address}:8500\n{self._page['Log in with a service account']}")
        self.shell(f"kubectl create serviceaccount shop; kubectl apply -f - <<'END'{POD % IMAGE}END")
        self._node.await_shell("kubectl wait --for=condition=Ready pod/shop")
        self.shell(f"kubectl exec --stdin shop -- python3 - <<'END'{LOGIN}END")
        print("a pod logged in with its service account token", flush=True)

    def scale_up(self) -> None:
        self.shell(f"{CAN_STOP}\n{UPGRADE} --set servers.replicas=5")
        for name in ("coordd-3", "coordd-4"):
            advice = f"kubectl logs {name} | grep -o 'operator raft add-peer [^`]*' | tail -n 1 | grep ."
            self._node.await_shell(advice)
            self._node.await_shell(f"{self._ctl}\nctl {self.shell(advice)}")
        self.check("scaled up", IMAGE)
        assert self.shell("ctl operator raft list-peers").count("coordd-") == 5

    def reinstall(self) -> None:
        self.shell("helm uninstall coordd --wait --cascade foreground")
        self.shell(self._page["Install with Helm"].replace("--wait", "--wait --set servers.replicas=5"))
        self._writer.address = self._agent_address()
        self.check("reinstalled", IMAGE)


def _work(node: Node) -> None:
    try:
        release = Release(node)
        release.upgrade_and_roll_back()
        release.log_in_from_a_pod()
        release.scale_up()
        release.reinstall()
    except BaseException:
        print(node.shell("kubectl logs --selector app --prefix --tail 25 --max-log-requests 10", check=False))
        raise


def run() -> bool:
    require_needs()
    if not is_in_history():
        raise LeftOutError(f"the Helm test needs commit {LAST_RELEASE}")
    conda_programs("helm", "kubernetes-helm")
    with tempfile.TemporaryDirectory() as source:
        unpack(Path(source))
        build_image(Path(source), RELEASED_IMAGE)
    return run_in_cluster("tests.compat.clients.helm", RELEASED_IMAGE)


if __name__ == "__main__":
    on_node(Path(sys.argv[1]), _work)
