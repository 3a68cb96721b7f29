"""Clients that keep running during a procedure: lock contenders in two pods, and a DNS client."""

import http.client
import itertools
import json
import threading

from tests.compat.clients.deployment import START_TIMEOUT_S
from tests.compat.clients.helm.applications import APP_RULES
from tests.compat.clients.helm.release import Release
from tests.compat.clients.kubernetes_cluster import IMAGE
from tests.support.waiting import wait_for

CONTENDERS = ("first", "second")
CONTEND = """
job='for _ in $(seq 10); do echo "holding $COORD_LOCK_TOKEN $(date +%s%N)"; sleep 0.2; done'
while :; do coordctl lock app/job --wait 10m -- sh -c "$job" || sleep 1; done
"""
"""A job that is killed can't log its end, so it logs for as long as it runs."""
HEALTHY, DRAINED, DRAINED_LATER = "192.0.2.1", "192.0.2.2", "192.0.2.3"
"""The addresses of instances, to which nothing connects."""
LOOKUP_INTERVAL_S = 0.2


def start_client(release: Release, name: str, script: str) -> None:
    """Run a script in a pod that uses its node's agent, and may take the locks below `app/`."""
    if not release.shell("kubectl get secret app-token --ignore-not-found"):
        token = release.create_token("app", APP_RULES)
        release.shell(f"printf %s {token} | kubectl create secret generic app-token --from-file=token=/dev/stdin")
    variables = [
        {"name": "COORD_HTTP", "value": "http://coordd-agent:8500"},
        {"name": "COORD_AGENT", "value": ""},
        {"name": "COORD_TOKEN", "valueFrom": {"secretKeyRef": {"name": "app-token", "key": "token"}}},
    ]
    container = {"name": name, "image": IMAGE, "command": ["sh", "-c", script], "env": variables}
    spec = {"restartPolicy": "Never", "terminationGracePeriodSeconds": 0, "containers": [container]}
    release.create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})


class Contenders:
    """Two pods that take turns with one lock. They share the node's clock."""

    def __init__(self, release: Release) -> None:
        self._release = release
        for pod in CONTENDERS:
            start_client(release, pod, CONTEND)

    def _records(self) -> list[tuple[int, int, str]]:
        """Return the time, the fencing token and the pod of each line that a holder has logged, ordered by time."""
        records = []
        for pod in CONTENDERS:
            for line in self._release.shell(f"kubectl logs {pod}", check=False).splitlines():
                if line.startswith("holding "):
                    _, token, time = line.split()
                    records.append((int(time), int(token), pod))
        return sorted(records)

    def assert_exclusive(self, step: str) -> None:
        """Wait until both pods have held the lock again, and check all grants so far."""
        before = len(self._records())
        wait_for(
            lambda: {pod for _, _, pod in self._records()[before:]} == set(CONTENDERS),
            "a grant to each contender",
            timeout_s=START_TIMEOUT_S,
        )
        # If two holders overlap, their lines interleave, so a token follows a higher one.
        grants = [grant for grant, _ in itertools.groupby(record[1:] for record in self._records())]
        for earlier, later in itertools.pairwise(grants):
            assert earlier[0] < later[0], f"{later} held the lock after {earlier}"
        print(f"{step}: {len(grants)} grants without overlap, tokens {grants[0][0]} to {grants[-1][0]}", flush=True)


class DnsClient(threading.Thread):
    """Resolves a service with three instances, of which one is in maintenance from the start."""

    def __init__(self, release: Release) -> None:
        super().__init__(daemon=True)
        self._release = release
        self._answers: list[set[str]] = []
        self._stopping = threading.Event()
        for address in (HEALTHY, DRAINED, DRAINED_LATER):
            self._put("register", json.dumps({"Name": "web", "ID": address, "Address": address}))
        self.drain(DRAINED, remaining={HEALTHY, DRAINED_LATER})

    def _put(self, path: str, body: str | None = None) -> None:
        response = self._release.request(
            "PUT", f"/v1/agent/service/{path}", self._release.variables["COORD_TOKEN"], body
        )
        assert response[0] == http.client.OK, response

    def _resolve(self) -> set[str]:
        return set(self._release.shell(f"dig +short @{self._release.address} web.service.consul", check=False).split())

    def await_answer(self, expected: set[str]) -> None:
        wait_for(lambda: self._resolve() == expected, f"{expected} in DNS", timeout_s=START_TIMEOUT_S)

    def drain(self, address: str, remaining: set[str]) -> None:
        self._put(f"maintenance/{address}?enable=true")
        self.await_answer(remaining)

    def run(self) -> None:
        while not self._stopping.wait(LOOKUP_INTERVAL_S):
            self._answers.append(self._resolve())

    def stop(self) -> None:
        self._stopping.set()
        self.join()

    def assert_uninterrupted(self) -> None:
        """Check that each answer had the healthy instance, and that no drained instance has returned."""
        changes = [answer for answer, _ in itertools.groupby(self._answers)]
        assert changes == [{HEALTHY, DRAINED_LATER}, {HEALTHY}], changes
        print(f"{len(self._answers)} DNS answers, none empty, and no drained instance returned", flush=True)
