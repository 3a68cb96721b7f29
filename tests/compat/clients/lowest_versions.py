"""coordd itself with the lowest versions of its dependencies that `pyproject.toml` allows."""

import re
import tomllib
from pathlib import Path

from tests.compat.clients.suites import run_pytest
from tests.support.packages import environment

__all__ = ["run"]

ROOT = Path(__file__).parents[3]
TESTS = [
    "tests/unit/cli/test_completion.py",
    "tests/unit/cli/host/test_sql.py",
    "tests/unit/transport",
    "tests/unit/agent/consul",
    "tests/unit/agent/etcd",
]
"""These tests start all programs, and use the library features that changed between versions."""

TOOLS = ["dnspython", "grpcio-health-checking", "hypothesis", "pytest", "pytest-asyncio", "pytest-timeout"]


def run() -> bool:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    allowed = [*project["dependencies"], *extras["etcd"], *extras["jwt"]]
    lowest = [re.sub(r">=([^,;]+)[^;]*", r"==\1", requirement).replace(" ", "") for requirement in allowed]
    python = environment("lowest", str(ROOT), *lowest, *TOOLS)
    source = ":".join(str(ROOT / part) for part in ("coordd", "agent", "cli"))
    return run_pytest(python, ROOT, ["--import-mode", "importlib", "-p", "no:cacheprovider", *TESTS], PYTHONPATH=source)
