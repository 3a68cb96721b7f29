"""Runs the conversion of Consul's settings, and the import, for the tests of their reports."""

import json
import re
from typing import Any

from coordd_cli.consul.conversion import Converted, HostFacts, convert
from tests.unit.cli.consul.consul_settings import PAGE
from tests.unit.cli.small_cluster import coordctl

_SECTION = (
    PAGE.read_text(encoding="utf-8")
    .partition("\n## Settings\n")[2]
    .partition("\n### The import's")[0]
    .partition("\n## ")[0]
)
DOCUMENTED = [
    name for cell in re.findall(r"^\| (`.*?) \|", _SECTION, re.MULTILINE) for name in re.findall("`(.*?)`", cell)
]
HTTPS = {"ports.https": 8501, "cert_file": "/a.pem", "key_file": "/a.key", "ca_file": "/ca.pem"}


def converted(dotted: dict[str, Any], **host: Any) -> Converted:
    settings: dict[str, Any] = {}
    for name, value in dotted.items():
        *tables, last = name.split(".")
        table = settings
        for part in tables:
            table = table.setdefault(part, {})
        table[last] = value
    return convert(settings, HostFacts("h1", lambda text: text or "10.0.0.5", **host))


def report_of(environment: dict[str, str], *arguments: object) -> dict[str, Any]:
    """Run the import, and return its report, with its standard error under `stderr`."""
    done = coordctl("import", "consul", *map(str, arguments), "-o", "json", environment=environment)
    assert done.returncode == 0, done.stderr
    return {**json.loads(done.stdout), "stderr": done.stderr}
