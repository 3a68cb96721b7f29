"""Renders the Helm chart."""

import os
import re
import subprocess
import textwrap
import tomllib
from pathlib import Path
from typing import Any

import yaml

from tests.support.mock_kubernetes import Existing, mock_api_server

CHART = Path(__file__).parents[2] / "configs" / "helm" / "coordd"


def render(*values: str, release: str = "coordd", chart: Path = CHART, existing: Existing | None = ()) -> list[str]:
    """Return the chart's YAML documents for these values or options, by default without access control.

    Helm finds the objects `existing` in the namespace. With None it has no connection, as in a plain `helm template`.
    Raises: ValueError with Helm's message.
    """
    command = ["helm", "template", release, str(chart), "--namespace=default", "--set=image=coordd"]
    command += [value if value.startswith("--") else f"--set={value}" for value in ("acl.enabled=false", *values)]
    if existing is not None:
        command += ["--dry-run=server", "--disable-openapi-validation", "--take-ownership"]
    with mock_api_server(existing or ()) as connection:
        done = subprocess.run(command, env=os.environ | connection, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ValueError(done.stderr)
    documents = re.split(r"^---\n# Source: .*\n", done.stdout, flags=re.MULTILINE)
    return [f"{document.strip()}\n" for document in documents if document.strip()]


def objects(
    *values: str, release: str = "coordd", chart: Path = CHART, existing: Existing | None = ()
) -> dict[str, Any]:
    """Return the chart's objects by KIND/NAME, which must be unique. The name of a Job lacks its hash."""
    result = {}
    for document in render(*values, release=release, chart=chart, existing=existing):
        rendered = yaml.safe_load(document)
        kind, name = rendered["kind"], rendered["metadata"]["name"]
        key = f"{kind}/{name.rpartition('-')[0] if kind == 'Job' else name}"
        assert key not in result, key
        result[key] = rendered
    return result


def pods(rendered: dict[str, Any]) -> dict[str, Any]:
    """Return the pod templates of these objects."""
    specs = {key: value.get("spec", {}) for key, value in rendered.items()}
    specs = {key: spec["jobTemplate"]["spec"] if "jobTemplate" in spec else spec for key, spec in specs.items()}
    return {key: spec["template"] for key, spec in specs.items() if "template" in spec}


def variables(pod: dict[str, Any]) -> dict[str, str]:
    """Return the variables of a pod's container as Kubernetes expands them, with `default` for each field of the pod."""
    result: dict[str, str] = {}
    for entry in pod["spec"]["containers"][0].get("env", ()):
        result[entry["name"]] = re.sub(
            r"\$\$|\$\((\w+)\)",
            lambda match: result.get(match[1], match[0]) if match[1] else "$",
            entry.get("value", "default"),
        )
    return result


def server_settings(manifest: str) -> dict[str, Any]:
    """Return the values of the servers' file in the ConfigMap."""
    (text,) = re.findall(r"server.toml: \|\n((?:    .*\n)+)", manifest)
    return tomllib.loads(textwrap.dedent(text))
