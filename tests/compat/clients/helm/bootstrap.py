"""A first installation bootstraps a cluster, and no later command bootstraps another one on empty volumes."""

import http.client

from tests.compat.clients.helm.recovery import SERVERS
from tests.compat.clients.helm.release import INSTALL, MANUAL, Release
from tests.compat.clients.kubernetes_cluster import IMAGE

FAILING_INSTALL = f"{INSTALL} --timeout 5s --set image=localhost/missing --set imagePullPolicy=Never"
UNINSTALL = "helm uninstall coordd --wait --cascade foreground; kubectl delete job --all"
SECRET = "kubectl get secret coordd -o jsonpath='{.data}'"


def _await_write(release: Release) -> None:
    release.connect()
    release.await_status(http.client.OK, "PUT", "/v1/kv/a", release.variables["COORD_TOKEN"])


def _await_empty_servers(release: Release) -> None:
    for pod in SERVERS:
        release.await_shell(f"kubectl logs {pod} | grep -q 'operator raft bootstrap'")


def _assert_no_cluster(release: Release) -> None:
    """Check that the servers are still empty once the chart's Job has finished."""
    release.await_shell("kubectl wait --for=condition=Complete job -l app=coordd-bootstrap")
    assert "bootstraps no other one" in release.shell("kubectl logs -l app=coordd-bootstrap")
    _await_empty_servers(release)
    for pod in SERVERS:
        assert "belongs to no cluster" in release.shell(
            f"curl -sS $(kubectl get pod {pod} -o jsonpath='{{.status.podIP}}'):8313/ready"
        )


def bootstrap_once(release: Release) -> None:
    release.fail(f"{FAILING_INSTALL} --set acl.enabled=false")
    secret = release.shell(SECRET)
    release.shell(UNINSTALL)
    # With access control, the rollback's hooks would wait for the empty servers until Helm times out.
    release.install(f"{INSTALL} --set acl.enabled=false")
    assert release.shell(SECRET) == secret
    _await_write(release)
    print("the second installation bootstrapped with the Secret of the failed one", flush=True)

    release.shell("upgrade --wait")
    assert not release.shell("kubectl get job -l app=coordd-bootstrap -o name")
    release.lose_volumes(*SERVERS)
    _await_empty_servers(release)
    release.shell("helm rollback coordd 1")
    _assert_no_cluster(release)
    print("the rollback to revision 1 bootstrapped nothing on empty volumes", flush=True)

    release.shell(f"{UNINSTALL}; kubectl delete pvc --all")
    assert "has had a cluster, but its volume claims are gone" in release.fail(INSTALL)
    assert not release.shell("kubectl get statefulset -o name")
    release.shell("kubectl delete secret coordd-bootstrapped")
    release.fail(FAILING_INSTALL)
    release.follow("Repair a failed installation")
    _await_write(release)
    assert release.shell("kubectl get secret coordd-bootstrapped -o name")
    print("a reinstallation without volumes was refused, and an upgrade repaired a failed one", flush=True)


def apply_manifest(release: Release) -> None:
    """The servers of kubernetes.yaml wait for the operator at their first start, and after the loss of their volumes."""
    manifest = "configs/containers/kubernetes.yaml"
    release.shell(f"sed 's|image: coordd$|image: {IMAGE}|' {manifest} > coordd.yaml")
    release.shell(MANUAL["Install without Helm"][0].replace(manifest, "coordd.yaml"))
    release.follow("Bootstrap by hand")
    release.await_rollout()
    release.shell("ctl kv put a 1")
    release.lose_volumes(*SERVERS)
    release.shell("kubectl apply -f coordd.yaml")
    _await_empty_servers(release)
    release.fail("kubectl rollout status statefulset/coordd --timeout 20s")
