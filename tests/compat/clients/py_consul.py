"""py-consul with the suite of its source distribution. Its conftest.py starts containers; a plugin of ours replaces it."""

import re

from tests.compat.clients.packages import environment, source
from tests.compat.clients.suites import run_pytest

__all__ = ["run"]

VERSION = "1.8.0"


def run() -> bool:
    python = environment("py-consul", "pytest", "pytest-asyncio", "pytest-timeout", "requests", "aiohttp", "packaging")
    directory = source(python, "py_consul", VERSION)
    (directory / "conftest.py").unlink()
    agent_tests = directory / "tests" / "api" / "test_agent.py"
    # There the agent is in a container of its own, where it always has port 8500.
    text, count = re.subn(r'"(http://[a-z0-9.]+):8500"', r'f"\1:{consul_port}"', agent_tests.read_text())
    assert count, "the suite has changed"
    agent_tests.write_text(text)
    return run_pytest(python, directory, ["-p", "py_consul_fixtures", "tests"])
