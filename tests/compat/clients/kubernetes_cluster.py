"""A real Kubernetes that stores its data in coordd, and runs coordd: python -m
tests.compat.clients.kubernetes_cluster

The API server authenticates to two agents with a certificate. The single node runs the image and
configs/containers/kubernetes.yaml, with the unchanged commands of the manual. Services and keys must survive
the step from the released manifest to this one, replaced pods and a new image. The API server must log no storage error.

Everything runs in its own network, process and mount namespaces. The test needs root and the programs in `NEEDS`.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from coordd.testing import Cluster
from tests.compat.clients.containers import ROOT, built_image, podman
from tests.compat.clients.deployment import START_TIMEOUT_S
from tests.support.agents import AgentProcess, coordctl
from tests.support.packages import DIRECTORY, LeftOutError
from tests.support.ports import own_ports
from tests.support.released import LAST_RELEASE, is_in_history
from tests.support.runner.needs import is_there
from tests.support.waiting import wait_for

__all__ = [
    "IMAGE",
    "ISOLATED_ADDRESS",
    "Node",
    "documented_commands",
    "installed",
    "on_node",
    "require_needs",
    "run",
    "run_in_cluster",
    "run_isolated",
    "storage",
]

NEEDS = (
    "root",
    "mounts",
    "conntrack",
    "containerd",
    "iptables",
    "jq",
    "micromamba",
    "mmdebstrap",
    "openssl",
    "podman",
    "runc",
)
PROGRAMS = DIRECTORY / "kubernetes" / "bin"
MANIFEST, SERVERS = ROOT / "configs" / "containers" / "kubernetes.yaml", 3
IMAGE, NEXT_IMAGE, PAUSE = "localhost/coordd-tests:1", "localhost/coordd-tests:next", "localhost/coordd-pause:1"
VOLUMES = 80
"""A volume whose claim was deleted is not used again."""
GROUP = "coordd-tests"
"""The control group of all pods."""

ISOLATED_ADDRESS = "10.199.0.1"
"""A second address of the loopback interface in `run_isolated`."""
STORAGE_ERRORS = (
    r".*(?:RequestWatchProgress feature|Cache consistency check error|compact failed|etcdserver:|desc = coordd:).*"
)

STORAGE_POLICY = """
key_prefix "/registry/" { policy = "write" }
key "compact_rev_key" { policy = "write" }
session "@own" { policy = "write" }
operator = "write"
"""
AGENT_POLICY = 'node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }'
CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "%s"
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "%s"
"""
NETWORK = """{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isGateway": true,
"hairpinMode": true, "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.244.0.0/24"}]], "routes": [{"dst": "0.0.0.0/0"}]}}
]}"""
KUBELET = """
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
cgroupRoot: /%s
cgroupsPerQOS: false
enforceNodeAllocatable: []
failCgroupV1: false
failSwapOn: false
syncFrequency: 10s
localStorageCapacityIsolation: false
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
clusterDNS: [10.199.0.1]
clusterDomain: cluster.local
resolvConf: %s
"""
USER = """
apiVersion: v1
kind: Config
clusters: [{name: c, cluster: {server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true}}]
users: [{name: u, user: {token: admintoken}}]
contexts: [{name: x, context: {cluster: c, user: u}}]
current-context: x
"""
AUDIT_POLICY = """
apiVersion: audit.k8s.io/v1
kind: Policy
rules: [{level: Metadata, resources: [{resources: [pods/exec]}]}]
"""
NAMES = """.:53 {
    errors
    kubernetes cluster.local {
        kubeconfig admin.conf
    }
}
"""
VOLUME = """
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: pv%d}
spec:
  capacity: {storage: 20Gi}
  accessModes: [ReadWriteOnce]
  local: {path: %s}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
"""


NODE_BEGINS = (
    "containerd --config containerd.toml",
    "kube-apiserver --service-account-key-file=account.key --service-account-signing-key-file=account.key"
    " --service-account-issuer=https://kubernetes.default.svc --advertise-address=10.199.0.1 --cert-dir=certificates"
    " --token-auth-file=tokens --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/16"
    " --kubelet-preferred-address-types=InternalIP --audit-policy-file=audit.yaml --audit-log-path=audit.log",
)
NODE_JOINS = (
    "kube-controller-manager --kubeconfig=admin.conf --leader-elect=false --service-account-private-key-file=account.key"
    " --use-service-account-credentials --root-ca-file=certificates/apiserver.crt --cert-dir=manager",
    "kube-scheduler --kubeconfig=admin.conf --leader-elect=false --cert-dir=scheduler",
    "coredns -conf Corefile",
    "kubelet --kubeconfig=admin.conf --config=kubelet.yaml --hostname-override=node1 --node-ip=10.199.0.1",
    "kube-proxy --kubeconfig=admin.conf --hostname-override=node1 --cluster-cidr=10.244.0.0/16 --conntrack-max-per-core=0"
    " --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0",
)


class Node:
    """All parts of Kubernetes, on one node."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.cwd = ROOT
        self._programs: dict[str, subprocess.Popen[bytes]] = {}
        self.environment = {
            **os.environ,
            "KUBECONFIG": f"{directory}/admin.conf",
            "PATH": f"{PROGRAMS}:{os.environ['PATH']}",
        }

    def begin(self, command: str, *more: str) -> None:
        words = [*command.split(), *more]
        with (self.directory / f"{words[0]}.log").open("wb") as log:
            process = subprocess.Popen(words, env=self.environment, cwd=self.directory, stdout=log, stderr=log)
        self._programs[words[0]] = process

    def report_exits(self) -> None:
        """Print the end of the log of each program that no longer runs."""
        for name, process in self._programs.items():
            if process.poll() is not None:
                lines = (self.directory / f"{name}.log").read_text(errors="replace").splitlines()
                print(f"{name} has exited with {process.returncode}:", *lines[-20:], sep="\n", flush=True)

    def shell(self, script: str, *, check: bool = True) -> str:
        """Run a script, and return its output."""
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            env=self.environment,
            cwd=self.cwd,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            timeout=START_TIMEOUT_S,
            check=check,
        )
        return done.stdout.strip()

    def start(self, storage: list[str]) -> None:
        for name, text in {
            "admin.conf": USER,
            "audit.yaml": AUDIT_POLICY,
            "containerd.toml": CONTAINERD % (PAUSE, self.directory / "cni"),
            "cni/10.conflist": NETWORK,
            "kubelet.yaml": KUBELET % (GROUP, self.directory / "resolv.conf"),
            "resolv.conf": "nameserver 10.199.0.1\n",
            "Corefile": NAMES,
            "tokens": 'admintoken,admin,1,"system:masters"\n',
        }.items():
            (self.directory / name).parent.mkdir(exist_ok=True)
            (self.directory / name).write_text(text)
        self.shell(
            "ip link set lo up; ip link add br0 type bridge; ip link set br0 up; ip address add 10.199.0.1/24 dev br0;"
            "ip route add default via 10.199.0.254; sysctl -qw net.ipv4.ip_forward=1;"
            f"openssl genrsa -out {self.directory}/account.key 2048"
        )
        for command in NODE_BEGINS:
            self.begin(command, *(storage if command.startswith("kube-apiserver") else ()))
        self.await_shell("kubectl get --raw /readyz")
        self.await_shell(f"ctr -n k8s.io images import {self.directory}/images.tar")
        for command in NODE_JOINS:
            self.begin(command)
        volumes = [self.directory / "volumes" / str(number) for number in range(VOLUMES)]
        for number, volume in enumerate(volumes):
            volume.mkdir(parents=True)
            (self.directory / "volumes.yaml").open("a").write(VOLUME % (number, volume))
        self.shell(f"kubectl apply -f {self.directory}/volumes.yaml")
        self.await_shell("kubectl wait --for=condition=Ready node/node1")

    def await_shell(self, script: str) -> None:
        wait_for(lambda: self._is_done(script), script, timeout_s=START_TIMEOUT_S)

    def _is_done(self, script: str) -> bool:
        done = subprocess.run(["bash", "-c", script], env=self.environment, input=b"", capture_output=True, check=False)
        return not done.returncode


@contextmanager
def storage(host: str = "127.0.0.1") -> Iterator[list[str]]:
    """Run a server with access control and two agents with etcd's API. Yield the API server's storage options."""
    with Cluster() as cluster:
        files = cluster.directory
        users = files / "users"
        users.mkdir()

        def ctl(*words: object) -> None:
            done = coordctl(cluster, "--token-file", str(files / "root"), *map(str, words))
            assert not done.returncode, done.stderr

        (files / "root").touch(0o600)
        (files / "root").write_text(json.loads(coordctl(cluster, "acl", "bootstrap", "-o", "json").stdout)["secret"])
        ctl("acl", "policy", "write", "kubernetes", STORAGE_POLICY)
        ctl("acl", "policy", "write", "agents", AGENT_POLICY)
        ctl("acl", "token", "create", "--policy", "kubernetes", "--out", users / "kube-apiserver")
        ctl("acl", "token", "create", "--policy", "agents", "--out", files / "agent")
        ctl("tls", "ca", "create", "--dir", files)
        ctl("tls", "cert", "create", "host", "--ip", host, "--dir", files)
        ctl("tls", "cert", "create", "kube-apiserver", "--client", "--dir", files)
        agents, addresses = [AgentProcess(cluster, name) for name in ("a", "b")], []
        for agent in agents:
            agent.configure(f'token_file = "{files / "agent"}"')
            addresses.append(f"{host}:{own_ports(1)[0]}")
            with (agent.directory / "agent.toml").open("a") as settings:
                settings.write(
                    f'[etcd]\naddress = "{addresses[-1]}"\ntls = true\nusers_dir = "{users}"\nprogress_s = 5\n'
                    f'[http.tls]\ncert_file = "{files}/host.pem"\nkey_file = "{files}/host-key.pem"\n'
                    f'client_ca_file = "{files}/ca.pem"\n'
                )
            agent.start()
        try:
            yield [
                "--etcd-servers=" + ",".join(f"https://{address}" for address in addresses),
                f"--etcd-cafile={files}/ca.pem",
                f"--etcd-certfile={files}/kube-apiserver.pem",
                f"--etcd-keyfile={files}/kube-apiserver-key.pem",
            ]
        finally:
            for agent in agents:
                agent.kill()


CAN_STOP = "ctl operator raft can-stop coordd-2 --wait 5m"
"""The manual's check before a rollout."""


def documented_commands() -> dict[str, list[str]]:
    """Return the blocks of commands below each heading of the pages about Kubernetes."""
    pages = "kubernetes.md", "kubernetes-recovery.md", "reference/helm.md"
    text = "".join((ROOT / "docs" / page).read_text() for page in pages)
    sections = re.findall(r"^##+ (.+)\n((?:(?!##).*\n)*)", text, re.MULTILINE)
    return {heading: re.findall(r"```sh\n(.+?)```", body, re.DOTALL) for heading, body in sections}


class Operator:
    """Runs the commands of the pages about Kubernetes, and checks that services and keys survive them."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._token = ""
        self._manifest = node.directory / "coordd.yaml"
        self._page = {
            heading: [script.replace(str(MANIFEST.relative_to(ROOT)), str(self._manifest)) for script in scripts]
            for heading, scripts in documented_commands().items()
        }
        _install, _read_token, *functions, _example = self._page["Install with Helm"][0].splitlines()
        self._functions = "\n".join(functions)

    def type(self, heading: str, more: str = "") -> str:
        print(f"== {heading}", flush=True)
        return self._type(f"{self._page[heading][0]}\n{more}")

    def ctl(self, words: str) -> str:
        return self._type(f"ctl {words}")

    def _type(self, script: str) -> str:
        return self._node.shell(f"export COORD_TOKEN={self._token}\n{self._functions}\n{script}")

    def replace(self, pods: str, of: str) -> None:
        """Delete these pods, and wait for their replacements."""
        began = time.monotonic()
        self._node.shell(f"kubectl delete pod {pods}; kubectl rollout status {of}")
        self.assert_data_intact()
        print(f"{pods}: replaced after {time.monotonic() - began:.0f} s, and all is there", flush=True)

    def assert_data_intact(self) -> None:
        wait_for(lambda: "web" in self.ctl("services list"), "the service", timeout_s=START_TIMEOUT_S)
        assert self.ctl("kv get limit") == "10"

    def work(self) -> None:
        released = f"git show {LAST_RELEASE}:{MANIFEST.relative_to(ROOT)}"
        manifest = self._node.shell(released) if is_in_history() else MANIFEST.read_text()
        self._write_manifest(manifest)
        self.type("Install without Helm")
        self.type("Bootstrap by hand")
        self._await_rollouts()
        self.ctl("services register web --port 80")
        self.ctl("kv put limit 10")
        self._replace_all()
        self._token = self.type("Access control without Helm", 'echo "$COORD_TOKEN"').splitlines()[-1]
        self._apply_current_manifest()
        self._replace_all()
        self._roll_out()
        self.type(
            "Rotate the secret", f"{self._page['Rotate the secret'][1]}kubectl rollout status daemonset/coordd-agent"
        )
        self.assert_data_intact()

    def _write_manifest(self, text: str) -> None:
        self._manifest.write_text(text.replace("image: coordd\n", f"image: {IMAGE}\n"))

    def _await_rollouts(self) -> None:
        for pods in ("statefulset/coordd", "daemonset/coordd-agent"):
            self._node.shell(f"kubectl rollout status {pods}")

    def _apply_current_manifest(self) -> None:
        self._write_manifest(MANIFEST.read_text())
        self._node.shell(f"kubectl apply -f {self._manifest}")
        self._await_rollouts()
        assert "/token/token" in self._node.shell("kubectl set env daemonset/coordd-agent --list")
        self.assert_data_intact()
        print("the current manifest is applied over the released one, and all is there", flush=True)

    def _roll_out(self) -> None:
        self._type(CAN_STOP)
        for pods in ("statefulset/coordd", "daemonset/coordd-agent"):
            self._node.shell(f"kubectl set image {pods} '*={NEXT_IMAGE}'; kubectl rollout status {pods}")
        running = "kubectl get pod -o jsonpath='{.items[*].spec.containers[*].image}'"
        wait_for(
            lambda: self._node.shell(running).split() == [NEXT_IMAGE] * (SERVERS + 1),
            "the next image",
            timeout_s=START_TIMEOUT_S,
        )
        self.assert_data_intact()
        print("another image is rolled out, and all is there", flush=True)

    def _replace_all(self) -> None:
        self.replace("--selector app=coordd-agent", "daemonset/coordd-agent")
        self.replace("coordd-0", "statefulset/coordd")
        self._node.shell("kubectl scale statefulset coordd --replicas=5")
        for name in ("coordd-3", "coordd-4"):
            advice = f"kubectl logs {name} | grep -o 'operator raft add-peer [^`]*' | tail -n 1 | grep ."
            self._node.await_shell(advice)
            self.ctl(self._node.shell(advice))
        self._node.shell("kubectl rollout status statefulset/coordd")
        self.ctl("operator raft remove-peer coordd-4 coordd-3")
        self._node.shell("kubectl scale statefulset coordd --replicas=3")
        self.replace("coordd-1", "statefulset/coordd")
        assert self.ctl("operator raft list-peers").count("coordd-") == SERVERS


def on_node(directory: Path, work: Callable[[Node], None]) -> None:
    """Start Kubernetes in the namespaces that `run_in_cluster` has created, and call `work`."""
    # The first process of a PID namespace ignores signals for which it has no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended by a signal"))
    for path in ("/run", "/var/lib", "/var/log"):
        (directory / path[1:]).mkdir(parents=True)
        subprocess.run(["mount", "--bind", directory / path[1:], path], check=True)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    node = Node(directory)
    with storage() as options:
        began = time.monotonic()
        node.start(options)
        print(f"a node is ready after {time.monotonic() - began:.0f} s", flush=True)
        try:
            work(node)
        except BaseException:
            print(node.shell("kubectl get pod,pv,pvc -A -o wide; kubectl get events | tail -n 40", check=False))
            node.report_exits()
            raise
    complaints = set(re.findall(STORAGE_ERRORS, (directory / "kube-apiserver.log").read_text()))
    assert not complaints, "\n".join(sorted(complaints)[:20])


def installed() -> Path:
    """Install Kubernetes' programs if needed, and return their directory."""
    if not PROGRAMS.exists():
        packages = ["kubernetes-server", "kubernetes-node", "kubernetes-client", "coredns"]
        create = ["micromamba", "create", "--quiet", "--yes", "--channel", "conda-forge"]
        subprocess.run([*create, "--prefix", PROGRAMS.parent, *packages], check=True)
    return PROGRAMS


def run_isolated(module: str, *arguments: str) -> bool:
    """Run a module that uses Kubernetes' programs, in network and process namespaces of its own.
    Return whether it succeeds. Raises: LeftOutError."""
    if not (is_there("mounts") and is_there("micromamba") and is_there("ip")):
        raise LeftOutError(f"{module} needs root, micromamba and ip")
    installed()
    unshare = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
    script = f'ip link set lo up && ip address add {ISOLATED_ADDRESS}/32 dev lo && exec "$@"'
    command = [*unshare, "sh", "-c", script, "sh", sys.executable, "-m", module, *arguments]
    return not subprocess.run(command, check=False).returncode


def require_needs() -> None:
    """Raises: LeftOutError if this host can't run Kubernetes."""
    if missing := [need for need in NEEDS if not is_there(need)]:
        raise LeftOutError(f"Kubernetes needs {', '.join(missing)}")


def run() -> bool:
    require_needs()
    return run_in_cluster("tests.compat.clients.kubernetes_cluster")


def run_in_cluster(module: str, *images: str) -> bool:
    """Run a module in new namespaces, with the directory for `on_node` as its argument. Return whether it succeeds.

    The node has the image of this checkout, and `images`.
    """
    installed()
    podman("tag", built_image(), IMAGE)
    with tempfile.TemporaryDirectory(prefix="kube") as name:
        directory = Path(name)
        for image, line in ((PAUSE, 'ENTRYPOINT ["sleep", "infinity"]'), (NEXT_IMAGE, "LABEL next=1")):
            (directory / "Containerfile").write_text(f"FROM {IMAGE}\n{line}\n")
            podman("build", "-t", image, name)
        podman("save", "--multi-image-archive", "-o", f"{directory}/images.tar", IMAGE, NEXT_IMAGE, PAUSE, *images)
        own = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
        try:
            done = subprocess.run([*own, sys.executable, "-m", module, name], check=False)
        finally:
            for cgroup in Path("/sys/fs/cgroup").glob(f"**/{GROUP}"):
                subprocess.run(["find", cgroup, "-depth", "-type", "d", "-exec", "rmdir", "{}", ";"], check=False)
    return not done.returncode


if __name__ == "__main__":
    if sys.argv[1:]:
        on_node(Path(sys.argv[1]), lambda node: Operator(node).work())
    else:
        sys.exit(not run())
