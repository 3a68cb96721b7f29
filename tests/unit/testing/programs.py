"""Adapts the Python programs in the docs to a busy machine."""

import re


def with_long_timeouts(program: str, ttl: int) -> str:
    """Return the program with a request timeout of a minute, and this TTL for its locks."""
    program = program.replace("from_environment()", "from_environment(timeout=60)").replace(
        ".client()", ".client(timeout=60)"
    )
    return re.sub(r"\bttl=\d+", f"ttl={ttl}", program)
