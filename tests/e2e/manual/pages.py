"""Reads commands from the manual, and secrets from their output."""

import re
import textwrap
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
BY_HAND = "reference/manual-installation.md"
_CODE = re.compile(r"^ *```[^\n]*\n(.*?)^ *```$|`([^`]+)`", re.MULTILINE | re.DOTALL)


def snippet(page: str, heading: str, containing: str = "") -> str:
    """Return a section's first code block or, with `containing`, its first block or inline code with that string."""
    _, found, rest = (DOCS / page).read_text().partition(f"# {heading}\n")
    assert found, f"{page} has no heading {heading!r}"
    for block, inline in _CODE.findall(rest.partition("\n##")[0]):
        code = textwrap.dedent(block) or " ".join(inline.split())
        if containing in code and (block or containing):
            return code
    raise AssertionError(f"{heading!r} in {page} has no code with {containing!r}")


def secret_in(printed: str) -> str:
    """Return the secret from the output of a command that creates one."""
    return str(re.findall(r"secret\S*\s+(\S+)", printed)[-1])


def public_key_in(printed: str) -> str:
    return str(re.findall(r"cluster_key\s+(\S+)", printed)[0])
