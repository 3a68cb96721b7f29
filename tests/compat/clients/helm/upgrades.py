"""Upgrades from the last release's chart, and changes of values, while a client writes new keys."""

import http.client

from tests.compat.clients.deployment import START_TIMEOUT_S
from tests.compat.clients.helm.release import INSTALL, RELEASED_IMAGE, Release
from tests.compat.clients.kubernetes_cluster import IMAGE, NEXT_IMAGE
from tests.support.waiting import wait_for

SECRETS = "kubectl get secret coordd coordd-agent coordd-management -o jsonpath='{.items[*].data}'"
TEMPLATE = """helm template coordd configs/helm/coordd --set image=%s --set acl.enabled=true --set secrets.create=false %s |
  kubectl apply -f -"""


def _images(release: Release) -> set[str]:
    pods = "--selector 'app in (coordd, coordd-agent)' -o jsonpath='{.items[*].spec.containers[*].image}'"
    return set(release.shell(f"kubectl get pod {pods}").split())


class Upgrades:
    """The last release under write load. After each step, no acknowledged write is lost, and no Secret has changed."""

    def __init__(self, release: Release) -> None:
        self._release = release
        release.install(is_released=True)
        self._secrets = release.shell(SECRETS)
        self._writer = release.start_writer()
        release.shell("ctl services register web --port 80")
        self.check("installed", RELEASED_IMAGE)

    def check(self, step: str, image: str = IMAGE) -> None:
        release = self._release
        release.await_rollout()
        assert _images(release) == {image}
        assert release.shell(SECRETS) == self._secrets
        self._writer.assert_no_loss(step)
        assert release.request("PUT", "/v1/kv/anonymous", "", "x")[0] == http.client.FORBIDDEN
        wait_for(
            lambda: (
                '"web"' in release.request("GET", "/v1/health/service/web?passing", release.variables["COORD_TOKEN"])[1]
            ),
            "the agent's service to be healthy",
            timeout_s=START_TIMEOUT_S,
        )

    def upgrade_and_roll_back(self) -> None:
        release = self._release
        release.follow("Upgrade with Helm")
        self.check("upgraded")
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
        assert "Every agent mounts the secret" in release.shell("helm get notes coordd")
        assert "Every agent mounts the secret" not in release.follow("Keep the secret from the agents")
        assert release.shell("kubectl exec daemonset/coordd-agent -- ls -A /secret") == ""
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
