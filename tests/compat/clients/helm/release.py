"""A Helm release in a namespace of its own, and clients that write to it."""

import contextlib
import copy
import http.client
import itertools
import json
import ssl
import threading
import uuid
from collections.abc import Iterator

from tests.compat.clients.containers import ROOT
from tests.compat.clients.deployment import START_TIMEOUT_S
from tests.compat.clients.kubernetes_cluster import IMAGE, Node, documented_commands
from tests.support.packages import conda_programs
from tests.support.released import LAST_RELEASE
from tests.support.waiting import wait_for

RELEASED_IMAGE = f"localhost/coordd-tests:{LAST_RELEASE}"
MANUAL = documented_commands()
INSTALL, READ_TOKEN, *_FUNCTIONS, _ = MANUAL["Install with Helm"][0].splitlines()
WRITE_INTERVAL_S = 0.05


class Release:
    """The shell of an operator who follows the manual."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.variables = node.environment
        self.writers: list[Writer] = []
        self.tls: ssl.SSLContext | None = None
        self.address = ""
        self.tokens: set[str] = set()
        """The secrets of all tokens that the scenario has read or created."""

    def shell(self, script: str, *, check: bool = True) -> str:
        return self.node.shell("\n".join((*_FUNCTIONS, script)), check=check)

    def await_shell(self, script: str) -> None:
        self.node.await_shell("\n".join((*_FUNCTIONS, script)))

    def follow(self, heading: str, block: int = 0) -> str:
        """Run one block of the manual's commands, and return its output."""
        return self.shell(MANUAL[heading][block])

    def fail(self, script: str) -> str:
        """Run a script that must fail, and return its messages."""
        return self.shell(f"if {{ {script}\n}} 2>&1; then echo 'it has succeeded' >&2; exit 1; fi")

    def install(self, command: str = INSTALL, *, is_released: bool = False) -> None:
        """Run an installation, of the last release's chart and image if `is_released` is set."""
        if is_released:
            self.shell(f"mkdir released; git -C {ROOT} archive {LAST_RELEASE} configs | tar -x -C released")
            command = f"cd released; IMAGE={RELEASED_IMAGE}\n{command}"
        self.shell(command)
        self.connect()

    def connect(self) -> None:
        """Find the agents' service, and the management token if there is one."""
        self.address = self.shell("kubectl get service coordd-agent -o jsonpath='{.spec.clusterIP}'")
        if self.shell("kubectl get secret coordd-management --ignore-not-found"):
            self.variables["COORD_TOKEN"] = self.shell(f'{READ_TOKEN}\necho "$COORD_TOKEN"')
            self.tokens.add(self.variables["COORD_TOKEN"])

    def request(self, method: str, path: str, token: str, body: str | None = None) -> tuple[int, str]:
        """Return the status and body of an agent's response. The status is 0 if there was no response."""
        connection = (
            http.client.HTTPSConnection(self.address, 8501, timeout=10, context=self.tls)
            if self.tls
            else http.client.HTTPConnection(self.address, 8500, timeout=10)
        )
        with contextlib.closing(connection):
            try:
                connection.request(method, path, body, {"X-Consul-Token": token})
                response = connection.getresponse()
                return response.status, response.read().decode().strip()
            except OSError, http.client.HTTPException:
                return 0, ""

    def await_status(self, status: int, method: str, path: str, token: str) -> None:
        wait_for(lambda: self.request(method, path, token)[0] == status, f"{status}: {path}", timeout_s=START_TIMEOUT_S)

    def create_token(self, name: str, rules: str) -> str:
        self.shell(f"ctl acl policy write {name} '{rules}'")
        token = self.shell(f"ctl acl token create --policy {name} -o json | jq -r .secret")
        self.tokens.add(token)
        return token

    def create(self, manifest: object) -> None:
        self.shell(f"kubectl create -f - <<'END'\n{json.dumps(manifest)}\nEND")

    def audit_log(self) -> str:
        """Return the API server's record of all `kubectl exec` requests, which includes their arguments."""
        return (self.node.directory / "audit.log").read_text()

    def secret(self, name: str) -> str:
        return self.shell(f"kubectl get secret {name} -o jsonpath='{{.data.token}}' | base64 -d")

    def start_writer(self, token: str | None = None) -> Writer:
        """Start a writer, by default with a new token that allows only its keys."""
        if token is None:
            token = self.create_token("load", 'key_prefix "load/" { policy = "write" }')
        self.writers.append(Writer(self, token))
        self.writers[-1].start()
        return self.writers[-1]

    def pods(self, selector: str = "app in (coordd, coordd-agent)") -> set[str]:
        """Return the id and the number of restarts of each pod."""
        fields = "{range .items[*]}{.metadata.uid}/{.status.containerStatuses[*].restartCount} {end}"
        return set(self.shell(f"kubectl get pod -l '{selector}' -o jsonpath='{fields}'").split())

    def await_rollout(self) -> None:
        self.shell("for pods in $(kubectl get sts,ds,deploy -o name); do kubectl rollout status $pods; done")

    def add_servers(self, *pods: str, ctl: str = "ctl") -> None:
        """Run the command that each new server logs."""
        for pod in pods:
            advice = f"kubectl logs {pod} | grep -o 'operator raft add-peer [^`]*' | tail -n 1 | grep ."
            self.await_shell(advice)
            self.await_shell(f"{ctl} {self.shell(advice)}")

    def lose_volumes(self, *pods: str) -> None:
        claims = " ".join(f"data-{pod}" for pod in pods)
        self.shell(f"kubectl delete pvc {claims} --wait=false; kubectl delete pod {' '.join(pods)}")


class Writer(threading.Thread):
    """Writes a new key each time, so that no later write can hide a loss."""

    def __init__(self, release: Release, token: str) -> None:
        super().__init__(daemon=True)
        self._release, self._token = release, token
        self.acknowledged: list[str] = []
        self.denied = 0
        self.stopping = threading.Event()

    def run(self) -> None:
        prefix = uuid.uuid4().hex[:8]
        for number in itertools.count():
            key = f"load/{prefix}/{number}"
            response = self._release.request("PUT", f"/v1/kv/{key}", self._token, "x")
            if response == (http.client.OK, "true"):
                self.acknowledged.append(key)
            self.denied += response[0] == http.client.FORBIDDEN
            if self.stopping.wait(WRITE_INTERVAL_S):
                return

    def stop(self) -> None:
        self.stopping.set()
        self.join()

    def assert_no_loss(self, step: str, token: str = "") -> None:
        """Wait for a further write unless the writer is stopped, and read all keys, by default with its token."""
        before = len(self.acknowledged)
        if self.is_alive():
            wait_for(lambda: len(self.acknowledged) > before, "a write", timeout_s=START_TIMEOUT_S)
        expected, read = set(self.acknowledged), ("GET", "/v1/kv/load/?keys&consistent", token or self._token)
        self._release.await_status(http.client.OK, *read)
        lost = expected - set(json.loads(self._release.request(*read)[1]))
        assert expected
        assert not lost, f"lost writes: {sorted(lost)}"
        print(f"{step}: {len(expected)} writes, none lost", flush=True)


@contextlib.contextmanager
def namespace(node: Node, name: str) -> Iterator[Release]:
    """Yield a shell in a new namespace, and in a new directory that has the checkout's `configs`."""
    own = copy.copy(node)
    own.cwd = node.directory / name
    own.cwd.mkdir()
    (own.cwd / "configs").symlink_to(ROOT / "configs")
    own.environment = node.environment | {
        "PATH": f"{node.environment['PATH']}:{conda_programs('helm', 'kubernetes-helm')}",
        "KUBECONFIG": str(own.cwd / "kubeconfig"),
        "IMAGE": IMAGE,
        "COORD_TOKEN": "",
    }
    release = Release(own)
    release.shell(f"install -m 600 {node.environment['KUBECONFIG']} kubeconfig; kubectl create namespace {name}")
    release.shell(f"kubectl config set-context --current --namespace {name}")
    try:
        yield release
    except BaseException:
        print(release.shell("kubectl logs -l app --prefix --tail 25 --max-log-requests 20", check=False))
        print(release.shell("kubectl get pod,pvc; kubectl get events | tail -n 20", check=False))
        raise
    finally:
        for writer in release.writers:
            writer.stop()
    assert not any(token in release.audit_log() for token in release.tokens), "the audit log has a token"
    release.shell(f"kubectl delete namespace {name} --wait=false")
