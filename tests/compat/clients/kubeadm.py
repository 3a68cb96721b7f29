"""kubeadm's preflight check of an external etcd: python -m tests.compat.clients kubeadm

It needs root. It runs in a network namespace of its own, because kubeadm probes Kubernetes' ports.
"""

import os
import subprocess

from tests.compat.clients.deployment import START_TIMEOUT_S, Deployment, deployment
from tests.compat.clients.kubernetes_cluster import installed, run_isolated

__all__ = ["run"]

CONFIGURATION = """
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 10.199.0.1}
nodeRegistration: {name: localhost, criSocket: "unix://%(work_dir)s/no-runtime.sock"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: %(version)s
etcd: {external: {endpoints: ["http://%(etcd)s"]}}
"""
ETCD_CHECK = "ExternalEtcdVersion"


def _preflight(coordd: Deployment) -> str:
    """Return kubeadm's output. Failed checks are warnings there: this host is not a Kubernetes node."""
    kubeadm, config = installed() / "kubeadm", coordd.work_dir / "kubeadm.yaml"
    version = subprocess.check_output([kubeadm, "version", "-o", "short"], text=True).strip()
    config.write_text(CONFIGURATION % {"work_dir": coordd.work_dir, "version": version, "etcd": coordd.etcd_address})
    return subprocess.check_output(
        [kubeadm, "init", "phase", "preflight", "--dry-run", "--ignore-preflight-errors=all", "--config", config],
        env={**os.environ, "KUBEADM_INIT_DRYRUN_DIR": str(coordd.work_dir)},
        stderr=subprocess.STDOUT,
        text=True,
        timeout=START_TIMEOUT_S,
    )


def _main() -> None:
    with deployment() as coordd:
        output = _preflight(coordd)
        assert ETCD_CHECK not in output, output
        coordd.agent.kill()
        assert ETCD_CHECK in _preflight(coordd), "kubeadm does not check etcd"
        print("kubeadm accepts the cluster")


def run() -> bool:
    return run_isolated(__name__)


if __name__ == "__main__":
    _main()
