"""py-consul with its own test suite. A plugin replaces the suite's conftest.py, which starts containers."""

import re

from tests.compat.clients.suites import run_pytest
from tests.support.packages import environment, source

__all__ = ["run"]

VERSION = "1.8.0"


def run() -> bool:
    python = environment("py-consul", "pytest", "pytest-asyncio", "pytest-timeout", "requests", "aiohttp", "packaging")
    directory = source(python, "py_consul", VERSION)
    (directory / "conftest.py").unlink()
    agent_tests = directory / "tests" / "api" / "test_agent.py"
    # The suite expects port 8500, as in its container.
    text, count = re.subn(r'"(http://[a-z0-9.]+):8500"', r'f"\1:{consul_port}"', agent_tests.read_text())
    assert count, "the suite has changed"
    agent_tests.write_text(text)
    return run_pytest(python, directory, ["-p", "py_consul_fixtures", "tests"])
