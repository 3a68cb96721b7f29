"""Where the real scheduler puts the servers. The nodes are only objects, so no pod starts."""

import json
from collections import Counter

from tests.compat.clients.helm.release import INSTALL, Release

WORKERS = ("w1", "w2", "w3")
VALUES = {
    "nodeSelector": {"pool": "objects"},
    "tolerations": [{"key": f"node.kubernetes.io/{key}", "operator": "Exists"} for key in ("not-ready", "unreachable")],
    "resources": None,
}


def _add_node(release: Release, name: str, *taints: str) -> None:
    node = {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name, "labels": {"pool": "objects", "kubernetes.io/hostname": name}},
        "spec": {"taints": [{"key": key, "effect": "NoSchedule"} for key in taints]},
        "status": {"allocatable": {"pods": "10", "cpu": "8", "memory": "16Gi"}},
    }
    release.shell(f"echo '{json.dumps(node)}' | kubectl create -f -")


def _install(release: Release, replicas: int) -> Counter[str]:
    """Return the number of servers on each node."""
    values = json.dumps({"servers": VALUES | {"replicas": replicas}})
    release.shell(f"echo '{values}' | {INSTALL.removesuffix(' --wait')} --no-hooks --values -")
    nodes = "kubectl get pod -l app=coordd -o jsonpath='{.items[*].spec.nodeName}'"
    release.await_shell(f"test $({nodes} | wc -w) = {replicas}")
    return Counter(release.shell(nodes).split())


def _uninstall(release: Release) -> None:
    release.shell("helm uninstall coordd")
    release.await_shell("kubectl delete pod --all --force; kubectl delete pvc --all --timeout=5s")


def spread_servers(release: Release) -> None:
    """Five servers fit on three workers. Of three servers, one waits for its drained node."""
    for worker in WORKERS:
        _add_node(release, worker)
    _add_node(release, "control", "node-role.kubernetes.io/control-plane")
    try:
        placed = _install(release, 5)
        assert (sorted(placed), sorted(placed.values())) == (list(WORKERS), [1, 2, 2])
        _uninstall(release)
        assert _install(release, 3) == Counter(WORKERS)
        release.shell("kubectl cordon $(kubectl get pod coordd-0 -o jsonpath='{.spec.nodeName}')")
        release.await_shell("kubectl get node -o yaml | grep -q node.kubernetes.io/unschedulable")
        release.shell("kubectl delete pod coordd-0 --force")
        release.await_shell("kubectl get pod coordd-0 -o jsonpath='{.status.conditions}' | grep -q 'topology spread'")
        _uninstall(release)
    finally:
        release.shell("kubectl delete node -l pool=objects")
