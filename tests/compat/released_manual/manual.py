"""Reads the last release's manual from git."""

import functools
import re
import subprocess
import textwrap
from collections.abc import Iterator

from tests.support.released import LAST_RELEASE, ROOT

_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, check=True, capture_output=True, encoding="utf-8").stdout


@functools.cache
def read(path: str) -> str:
    return _git("show", f"{LAST_RELEASE}:{path}")


def list_files(directory: str, suffix: str) -> list[str]:
    paths = _git("ls-tree", "-r", "--name-only", LAST_RELEASE, directory).splitlines()
    return [path for path in paths if path.endswith(suffix)]


def examples(path: str) -> Iterator[tuple[str, str]]:
    """Yield a page's shell commands as ("sh", command), and its Python programs as ("python", program)."""
    for language, block in _BLOCK.findall(read(path)):
        code = textwrap.dedent(block).replace("\\\n", "")
        if language == "python":
            yield "python", code
        elif language == "console":
            yield from (("sh", line[2:]) for line in code.splitlines() if line.startswith("$ "))
        elif language == "sh":
            yield from (("sh", command.strip()) for command in re.findall(r"(?m)^[^\s#](?:'[^']*'|[^\n])*", code))
