"""The Python programs in the docs, for a busy machine."""

import re


def patient(program: str, ttl: int) -> str:
    """With a minute for each request, and this TTL for its locks."""
    program = program.replace("from_environment()", "from_environment(timeout=60)").replace(
        ".client()", ".client(timeout=60)"
    )
    return re.sub(r"\bttl=\d+", f"ttl={ttl}", program)
