"""Finds the Python programs in the docs, and adapts them to a busy machine."""

import re
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
PROGRAM = re.compile(r"```python\n(.*?)```", re.S)


def documented_programs() -> dict[str, str]:
    """Return the manual's programs by page and number, such as "python-1"."""
    return {
        f"{page}-{number}": code
        for page in ("kv", "locks", "python", "recipes")
        for number, code in enumerate(PROGRAM.findall((DOCS / f"{page}.md").read_text(encoding="utf-8")), start=1)
    }


def with_long_timeouts(program: str, ttl: int) -> str:
    """Return the program with a request timeout of a minute, and this TTL for its locks."""
    program = re.sub(r"\b(connect|connect_async|from_environment|client)\((timeout=\d+)?\)", r"\1(timeout=60)", program)
    return re.sub(r"\bttl=\d+", f"ttl={ttl}", program)
