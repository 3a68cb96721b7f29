"""Applications in pods: their registration and login, and etcd's API over TLS in a restricted namespace."""

import http.client
import json
import ssl

from tests.compat.clients.deployment import START_TIMEOUT_S
from tests.compat.clients.helm.release import MANUAL, Release
from tests.compat.clients.kubernetes_cluster import IMAGE
from tests.support.packages import debian_program
from tests.support.waiting import wait_for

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
RESTRICTED_POD = """
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 0
  securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: client
      image: %s
      command: [sleep, infinity]
      workingDir: /tmp
      resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {cpu: 2, memory: 512Mi}}
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
"""
HOLD_LOCK = """
import pathlib, time
from coordd.client import Fence, connect

with connect() as client, client.lock("app/leader") as lock:
    pathlib.Path("locked").touch()
    while not pathlib.Path("check").exists():
        time.sleep(0.2)
    client.kv_put("app/fenced", "1", fence=Fence("app/leader", lock.token))
    pathlib.Path("kept").touch()
"""
APP_RULES = 'key_prefix "app/" { policy = "write" } lock_prefix "app/" { policy = "write" }'


def _await_dns(release: Release, expected: set[str]) -> None:
    lookup = f"dig +short +tries=1 @{release.address} web.service.consul"
    wait_for(lambda: set(release.shell(lookup).split()) == expected, f"{expected} in DNS", timeout_s=START_TIMEOUT_S)


def _start_replicas(release: Release) -> None:
    release.shell("kubectl scale deployment web --replicas=2; kubectl rollout status deployment/web")
    addresses = set(release.shell("kubectl get pod -l app=web -o jsonpath='{.items[*].status.podIP}'").split())
    assert len(addresses) == 2
    _await_dns(release, addresses)


def _instances(release: Release) -> list[object]:
    return json.loads(release.request("GET", "/v1/catalog/service/web", release.variables["COORD_TOKEN"])[1])


def register_pods(release: Release) -> None:
    """Two replicas on one node are both in DNS, and neither is after it was deleted or killed."""
    release.install()
    release.follow("Register a pod")
    _start_replicas(release)
    release.shell("kubectl scale deployment web --replicas=0; kubectl wait --for=delete pod -l app=web --timeout=60s")
    assert not _instances(release)
    _await_dns(release, set())

    _start_replicas(release)
    # A frozen process can't deregister before Kubernetes kills it.
    containers = release.shell("kubectl get pod -l app=web -o jsonpath='{..containerStatuses[*].containerID}'")
    for container in containers.replace("containerd://", "").split():
        release.shell(f"ctr -n k8s.io tasks kill --signal STOP {container}")
    release.shell("kubectl delete deployment web --cascade=orphan; kubectl delete replicaset --all --cascade=orphan")
    release.shell("kubectl delete pod -l app=web --force --grace-period=0")
    assert len(_instances(release)) == 2
    _await_dns(release, set())
    print("two replicas were in DNS, and neither is after a deletion or a kill", flush=True)

    login = MANUAL["Log in with a service account"][0].replace("== default", "== pods")
    release.shell(login)
    release.shell(f"kubectl create serviceaccount shop; kubectl apply -f - <<'END'{POD % IMAGE}END")
    release.await_shell("kubectl wait --for=condition=Ready pod/shop")
    release.shell(f"kubectl exec --stdin shop -- python3 - <<'END'{LOGIN}END")
    print("a pod logged in with its service account token", flush=True)
    wait_for(lambda: not _instances(release), "the killed pods to leave the catalog", timeout_s=START_TIMEOUT_S)


def install_restricted(release: Release, options: str = "", *, waits: bool = True) -> None:
    release.shell("kubectl label namespace ${PWD##*/} pod-security.kubernetes.io/enforce=restricted")
    release.follow("TLS", 0)
    release.follow("TLS", 1)
    command = f"{MANUAL['Install in a restricted namespace'][0].rstrip()} {options}"
    release.install(command if waits else command.replace(" --wait", ""))
    release.tls = ssl.create_default_context(cafile=release.node.cwd / "ca.pem")
    release.tls.check_hostname = False  # this process uses the service's address; the pods check the name


def _in_client(release: Release, script: str) -> str:
    variables = f"TOKEN={release.variables['TOKEN']} ETCDCTL_API=3 PATH=/tmp:$PATH"
    return f"kubectl exec -i client -- bash -e <<'END'\nexport {variables}\n{script}\nEND"


def _copy_to_client(release: Release, file: object, name: str) -> None:
    release.shell(f"kubectl exec -i client -- sh -c 'cat > {name}; chmod +x {name}' < {file}")


def _nodes(release: Release) -> set[str]:
    nodes = json.loads(release.request("GET", "/v1/catalog/nodes", release.variables["COORD_TOKEN"])[1] or "[]")
    return {node["Node"] for node in nodes if node["Node"].startswith("coordd-agent-")}


def use_restricted_namespace(release: Release) -> None:
    """etcdctl works over TLS, also with a new certificate. Replacing the agents costs no lock, and leaves no nodes.

    The namespace has a quota, and the pods run as a user that the image does not know.
    """
    release.shell("kubectl create quota q --hard=limits.cpu=40,limits.memory=20Gi,requests.cpu=20,requests.memory=20Gi")
    release.await_shell("kubectl get quota q -o jsonpath='{.status.used}' | grep -q limits.cpu")
    limits = ",".join(f"{part}.resources.limits.cpu=2" for part in ("servers", "agents", "jobs"))
    install_restricted(release, f"--set {limits},user.uid=20000,user.gid=30000")
    assert release.shell("kubectl exec coordd-0 -- id -u") == "20000"
    release.variables["TOKEN"] = release.create_token("app", APP_RULES)
    release.shell(f"kubectl apply -f - <<'END'{RESTRICTED_POD % IMAGE}END")
    release.await_shell("kubectl wait --for=condition=Ready pod/client")
    _copy_to_client(release, debian_program("etcdctl", package="etcd-client").resolve(), "etcdctl")
    _copy_to_client(release, "ca.pem", "ca.pem")
    command = MANUAL["Install in a restricted namespace"][1]
    put = _in_client(release, command)
    assert release.shell(put) == "OK"
    assert release.request("GET", "/v1/kv/app/limit?raw", release.variables["TOKEN"]) == (http.client.OK, "10")
    assert "permission denied" in release.fail(_in_client(release, command.replace("app/limit", "other")))
    refresh = command.replace("put app/limit 10", "endpoint health --cluster 2>&1")
    assert "https://coordd-etcd:2379 is healthy" in release.shell(_in_client(release, refresh))
    agents = release.shell("kubectl get pod -l app=coordd-agent -o jsonpath='{.items[*].status.podIP}'").split()
    for agent in agents:
        assert "Couldn't connect" in release.fail(f"curl -sS {agent}:8500/v1/status/leader")

    # With another CA, only the new certificate passes.
    pods = release.pods()
    release.shell("rm ca.pem ca-key.pem")
    release.follow("TLS", 0)
    release.follow("TLS", 1)
    for agent in agents:
        for port in (8501, 2379):
            release.await_shell(
                f"openssl s_client -verify_return_error -CAfile {release.node.cwd}/ca.pem {agent}:{port}"
            )
    release.fail(put)
    _copy_to_client(release, "ca.pem", "ca.pem")
    assert release.shell(put) == "OK"
    assert release.pods() == pods
    release.tls.load_verify_locations(release.node.cwd / "ca.pem")
    print("etcdctl works over TLS, also with a new certificate, and no pod has restarted", flush=True)

    (release.node.cwd / "hold.py").write_text(HOLD_LOCK)
    _copy_to_client(release, "hold.py", "hold.py")
    settings = "COORD_AGENT= COORD_HTTP=https://coordd-agent:8501 COORD_HTTP_CA_FILE=ca.pem COORD_TOKEN=$TOKEN"
    release.shell(_in_client(release, f"{settings} nohup python3 hold.py > hold.log 2>&1 < /dev/null &"))
    release.await_shell("kubectl exec client -- test -e locked")
    writer, before = release.start_writer(), _nodes(release)
    assert len(before) == len(agents)
    release.follow("Keep the secret from the agents")
    wait_for(lambda: not _nodes(release) & before, "the old agents' nodes to leave", timeout_s=START_TIMEOUT_S)
    release.shell("kubectl exec client -- touch check")
    release.await_shell("kubectl exec client -- test -e kept")
    writer.assert_no_loss("the agents were replaced, and the lock is kept")
