"""The Helm chart on a real Kubernetes, with the manual's commands: python -m tests.compat.clients helm

Each scenario of `__main__.py` has a namespace of its own. COORDD_SCENARIOS selects some by name, separated by commas.
The requirements are those of kubernetes_cluster.py, and curl.
"""

import tempfile
from pathlib import Path

from tests.compat.clients.containers import build_image
from tests.compat.clients.helm.release import RELEASED_IMAGE
from tests.compat.clients.kubernetes_cluster import require_needs, run_in_cluster
from tests.support.packages import LeftOutError, conda_programs, debian_program
from tests.support.released import LAST_RELEASE, is_in_history, unpack

__all__ = ["run"]


def run() -> bool:
    require_needs()
    if not is_in_history():
        raise LeftOutError(f"the Helm test needs commit {LAST_RELEASE}")
    # The node has no network.
    conda_programs("helm", "kubernetes-helm")
    debian_program("etcdctl", package="etcd-client")
    with tempfile.TemporaryDirectory() as source:
        unpack(Path(source))
        build_image(Path(source), RELEASED_IMAGE)
    return run_in_cluster(__name__, RELEASED_IMAGE)
