"""Generates configs/containers/kubernetes.yaml from the Helm chart: python -m tests.reference.kubernetes_manifest"""

import re
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
CHART, MANIFEST = ROOT / "configs" / "helm" / "coordd", ROOT / "configs" / "containers" / "kubernetes.yaml"
_VALUES = ("secrets.create=false", "agents.useToken=false", "agents.hostPath=/var/lib/coordd-agent")
"""The differences from the chart's defaults, which keep the manifest compatible with its released version."""
_HEADER = """\
# Generated from configs/helm/coordd by `make generate`. Edit only a copy.
#
# Three servers, and an agent on each node, in the namespace in use. First create the secret that they share, once:
#
#     kubectl create secret generic coordd --from-literal=cluster="$(openssl rand -hex 32)"
#     kubectl apply -f configs/containers/kubernetes.yaml
#
# Set `image`, in three places, to the image that you have built and pushed. docs/kubernetes.md has the rest.
"""


def render(*values: str, release: str = "coordd") -> list[str]:
    """Return the chart's YAML documents for these `--set` options. Raises: ValueError with Helm's message."""
    command = ["helm", "template", release, str(CHART), "--namespace=default", *(f"--set={value}" for value in values)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ValueError(done.stderr)
    documents = re.split(r"^---\n# Source: .*\n", done.stdout, flags=re.MULTILINE)
    return [f"{document.strip()}\n" for document in documents if document.strip()]


def manifest() -> str:
    return _HEADER + "---\n".join(render(*_VALUES))


if __name__ == "__main__":
    if shutil.which("helm"):
        MANIFEST.write_text(manifest(), encoding="utf-8")
    else:
        print(f"skipped {MANIFEST.name}: helm is not installed")
