"""Upgrades from the last release's chart, and changes of values, while a client writes new keys."""

import http.client
import threading

from tests.compat.clients.deployment import START_TIMEOUT_S
from tests.compat.clients.helm.release import INSTALL, MANUAL, RELEASED_IMAGE, Release
from tests.compat.clients.helm.workload import HEALTHY, LOOKUP_INTERVAL_S
from tests.compat.clients.kubernetes_cluster import IMAGE, NEXT_IMAGE
from tests.support.waiting import wait_for

SECRETS = "kubectl get secret coordd coordd-agent coordd-management -o jsonpath='{.items[*].data}'"
TEMPLATE = """helm template coordd configs/helm/coordd --set image=%s --set acl.enabled=true --set secrets.create=false %s |
  kubectl apply -f -"""
REQUESTS = (
    ("GET", "/v1/kv/private", None),
    ("PUT", "/v1/kv/private", "x"),
    ("PUT", "/v1/kv/load/own", "x"),
    ("GET", "/v1/acl/tokens", None),
    ("GET", "/v1/agent/self", None),
    ("GET", "/v1/operator/raft/configuration", None),
    ("PUT", "/v1/session/create", "{}"),
    ("PUT", "/v1/agent/service/register", '{"Name": "other"}'),
)


def _images(release: Release) -> set[str]:
    pods = "--selector 'app in (coordd, coordd-agent)' -o jsonpath='{.items[*].spec.containers[*].image}'"
    return set(release.shell(f"kubectl get pod {pods}").split())


class Resolver(threading.Thread):
    """Collects the DNS responses for `web`. There are none while the only agent is replaced."""

    def __init__(self, release: Release) -> None:
        super().__init__(daemon=True)
        self._release = release
        self._responses: list[str] = []
        self._stopping = threading.Event()

    def run(self) -> None:
        lookup = f"dig +tries=1 +time=1 @{self._release.address} web.service.consul"
        while not self._stopping.wait(LOOKUP_INTERVAL_S):
            if "status:" in (response := self._release.shell(lookup, check=False)):
                self._responses.append(response)

    def stop(self) -> None:
        """Wait for one more response, and check that each had the instance."""
        before = len(self._responses)
        wait_for(lambda: len(self._responses) > before, "a DNS response", timeout_s=START_TIMEOUT_S)
        self._stopping.set()
        self.join()
        assert [response for response in self._responses if HEALTHY not in response] == []
        print(f"{len(self._responses)} DNS responses, each with the instance", flush=True)


class Upgrades:
    """The last release under write load.

    After each step, no acknowledged write is lost, no Secret has changed, no daemon has crashed, and each token is
    denied the same requests.
    """

    def __init__(self, release: Release) -> None:
        self._release = release
        release.install(is_released=True)
        self._secrets = release.shell(SECRETS)
        self._writer = release.start_writer()
        release.shell(f"ctl services register web --address {HEALTHY} --port 80; ctl kv put private x")
        self._token = release.create_token("writer", 'key_prefix "load/" { policy = "write" }')
        self._denied = self._denied_requests()
        assert all(self._denied.values()), self._denied
        self.check("installed", RELEASED_IMAGE)

    def _denied_requests(self) -> dict[str, set[tuple[str, str]]]:
        """Return the method and path of each request that a token is denied."""
        tokens = {"anonymous": "", "writer": self._token, "agent": self._release.secret("coordd-agent")}
        send = self._release.request
        return {
            name: {
                (method, path)
                for method, path, body in REQUESTS
                if send(method, path, token, body)[0] == http.client.FORBIDDEN
            }
            for name, token in tokens.items()
        }

    def check(self, step: str, image: str = IMAGE) -> None:
        release = self._release
        release.await_rollout()
        assert _images(release) == {image}
        assert release.shell(SECRETS) == self._secrets
        self._writer.assert_no_loss(step)
        assert release.request("PUT", "/v1/kv/anonymous", "", "x")[0] == http.client.FORBIDDEN
        assert self._denied_requests() == self._denied
        assert all(pod.endswith("/0") for pod in release.pods()), "a daemon has restarted"
        wait_for(
            lambda: (
                '"web"' in release.request("GET", "/v1/health/service/web?passing", release.variables["COORD_TOKEN"])[1]
            ),
            "the agent's service to be healthy",
            timeout_s=START_TIMEOUT_S,
        )

    def upgrade_and_roll_back(self) -> None:
        release = self._release
        resolver = Resolver(release)
        resolver.start()
        release.follow("Upgrade with Helm")
        self.check("upgraded")
        resolver.stop()
        assert release.shell("kubectl get secret coordd-bootstrapped -o name")
        assert not release.shell("kubectl get job -l app=coordd-bootstrap -o name")
        assert release.shell("kubectl exec daemonset/coordd-agent -- ls -A /secret") == ""
        # The rollback must not bring the previous secret back.
        release.follow("Rotate the secret", 0)
        release.follow("Rotate the secret", 1)
        self._accept_new_secrets()
        self.check("rotated the secret")
        release.variables["REVISION"] = "1"
        release.follow("Roll back with Helm")
        self.check("rolled back", RELEASED_IMAGE)
        release.follow("Upgrade with Helm")
        release.await_shell("ctl operator upgrade finalize")
        self.check("upgraded and finalized")

    def _accept_new_secrets(self) -> None:
        before, self._secrets = self._secrets, self._release.shell(SECRETS)
        assert self._secrets != before

    def use_cluster_key(self) -> None:
        release = self._release
        assert "set clusterKey" in release.shell("helm get notes coordd")
        assert "set clusterKey" not in release.follow("Keep the secret from the agents")
        assert "secretName: coordd\n" not in release.shell("kubectl get daemonset coordd-agent -o yaml")
        release.follow("Rotate the secret", 0)
        self._accept_new_secrets()
        assert "upgrade refused: no server responds" in release.fail("upgrade --set servers.env.COORDD_LOG_FORMAT=json")
        release.follow("Keep the secret from the agents")
        self.check("agents have only the key, also of a rotated secret")

    def replace_token(self) -> None:
        release = self._release
        old = release.secret("coordd-agent")
        release.follow("Replace a token")
        self._accept_new_secrets()
        release.await_status(http.client.FORBIDDEN, "GET", "/v1/acl/token/self", old)
        self.check("replaced the agents' token")

    def refuse_upgrade(self) -> None:
        release = self._release
        release.lose_volumes("coordd-0")
        release.await_shell("kubectl logs coordd-0 | grep -q add-peer")
        pods = release.pods()
        messages = release.fail("upgrade --set servers.env.COORDD_LOG_FORMAT=json")
        assert "upgrade refused: 2 of 3 voters are healthy" in messages, messages
        assert "coordd-0 is not ready" in release.shell("kubectl logs -l app=coordd-check")
        assert release.pods() == pods
        release.shell("upgrade --no-hooks --set commonAnnotations.repaired=true")
        assert "repaired" in release.shell("kubectl get statefulset coordd -o jsonpath='{.metadata.annotations}'")
        release.add_servers("coordd-0")
        self.check("refused an upgrade while a volume was lost")

    def scale(self) -> None:
        release = self._release
        pods = release.pods()
        release.follow("Scaling", 0)
        release.add_servers("coordd-3", "coordd-4")
        self.check("scaled up")
        assert release.shell("ctl operator raft list-peers").count("coordd-") == 5
        assert "remove-peer" in release.fail("upgrade --set servers.replicas=3")
        release.follow("Scaling", 1)
        self.check("scaled down")
        assert release.pods() == pods

    def reinstall(self) -> None:
        self._release.shell("helm uninstall coordd --wait --cascade foreground")
        self._release.install()
        self.check("reinstalled")


def upgrade_three_servers(release: Release) -> None:
    upgrades = Upgrades(release)
    upgrades.upgrade_and_roll_back()
    upgrades.use_cluster_key()
    upgrades.replace_token()
    upgrades.refuse_upgrade()
    upgrades.scale()
    upgrades.reinstall()


def upgrade_one_server(release: Release) -> None:
    """One server without access control is upgraded with only the old chart's values, and then closed."""
    release.install(INSTALL.replace("acl.enabled=true", "servers.replicas=1"), is_released=True)
    writer = release.start_writer("")
    writer.assert_no_loss("installed")
    assert "acl.enabled is not set" in release.fail(MANUAL["Upgrade with Helm"][0])
    assert _images(release) == {RELEASED_IMAGE}
    release.shell('helm upgrade coordd configs/helm/coordd --reuse-values --wait --set image="$IMAGE"')
    release.await_rollout()
    assert _images(release) == {IMAGE}
    writer.assert_no_loss("upgraded")
    release.follow("Enable access control in a running cluster")
    assert release.request("PUT", "/v1/kv/anonymous", "", "x")[0] == http.client.FORBIDDEN
    writer.stop()
    release.connect()
    writer.assert_no_loss("closed", release.variables["COORD_TOKEN"])
    release.await_shell("ctl members | grep node1 | grep -q alive")


def apply_template(release: Release) -> None:
    """Without Helm's hooks a new cluster is closed. With them as ordinary jobs, a new image can be applied."""
    for secret in (
        "coordd --from-literal=cluster",
        *(f"coordd-{name} --from-literal=token" for name in ("agent", "management")),
    ):
        release.shell(f"kubectl create secret generic {secret}=$(openssl rand -hex 32)")
    release.install(TEMPLATE % (IMAGE, "--no-hooks"))
    anonymous = release.start_writer("")
    release.follow("Bootstrap by hand")
    release.await_rollout()
    writer = release.start_writer()
    wait_for(lambda: anonymous.denied, "a denied write", timeout_s=START_TIMEOUT_S)
    for image in (IMAGE, NEXT_IMAGE):
        release.shell(TEMPLATE % (image, ""))
        release.await_rollout()
        release.shell("kubectl wait --for=condition=Complete job -l app=coordd-acl --timeout=100s")
    assert _images(release) == {NEXT_IMAGE}
    writer.assert_no_loss("applied with another image")
    assert not anonymous.acknowledged
    assert not release.shell("kubectl get job -l app=coordd-bootstrap -o name")
