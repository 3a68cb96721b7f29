"""Generates configs/containers/kubernetes.yaml from the Helm chart: python -m tests.reference.kubernetes_manifest"""

import shutil
from pathlib import Path

from tests.support.helm import render

MANIFEST = Path(__file__).parents[2] / "configs" / "containers" / "kubernetes.yaml"
_VALUES = (
    "acl.enabled=false",
    "secrets.create=false",
    "agents.useToken=false",
    "agents.hostPath=/var/lib/coordd-agent",
    "upgradeCheck.enabled=false",
)
"""The differences from the chart's defaults, which keep the manifest compatible with its released version."""
_HEADER = """\
# Generated from configs/helm/coordd by `make generate`. Edit only a copy.
#
# Three servers, and an agent on each node, in the namespace in use. First create the secret that they share, once:
#
#     openssl rand -hex 32 | tr -d '\\n' | kubectl create secret generic coordd --from-file=cluster=/dev/stdin
#     kubectl apply -f configs/containers/kubernetes.yaml
#
# When the servers' pods run, bootstrap the cluster, once:
#
#     kubectl exec coordd-0 -- sh /etc/coordd/bootstrap.sh
#
# Set `image`, in four places, to the image that you have built and pushed. docs/reference/helm.md has the rest.
# Everything is allowed, unless you first add the tokens and variables of its section "Access control without Helm".
"""


def manifest() -> str:
    return _HEADER + "---\n".join(render(*_VALUES, existing=None))


if __name__ == "__main__":
    if shutil.which("helm"):
        MANIFEST.write_text(manifest(), encoding="utf-8")
    else:
        print(f"skipped {MANIFEST.name}: helm is not installed")
