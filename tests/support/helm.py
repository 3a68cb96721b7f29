"""Renders the Helm chart."""

import re
import subprocess
import textwrap
import tomllib
from pathlib import Path
from typing import Any

CHART = Path(__file__).parents[2] / "configs" / "helm" / "coordd"


def render(*values: str, release: str = "coordd", chart: Path = CHART) -> list[str]:
    """Return the chart's YAML documents for these values or options. Raises: ValueError with Helm's message."""
    command = ["helm", "template", release, str(chart), "--namespace=default", "--set=image=coordd"]
    command += [value if value.startswith("--") else f"--set={value}" for value in values]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ValueError(done.stderr)
    documents = re.split(r"^---\n# Source: .*\n", done.stdout, flags=re.MULTILINE)
    return [f"{document.strip()}\n" for document in documents if document.strip()]


def server_settings(manifest: str) -> dict[str, Any]:
    """Return the values of the servers' file in the ConfigMap."""
    (text,) = re.findall(r"server.toml: \|\n((?:    .*\n)+)", manifest)
    return tomllib.loads(textwrap.dedent(text))
