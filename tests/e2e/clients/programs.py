"""Finds the Python programs in the docs, and adapts them to a busy machine."""

import re
import shutil
import textwrap
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
PROGRAM = re.compile(r"```python\n(.*?)```", re.S)


def documented_programs() -> dict[str, str]:
    """Return the manual's programs by page and number, such as "python-1"."""
    return {
        f"{page}-{number}": code
        for page in ("kv", "locks", "python", "recipes", "reference/recipes")
        for number, code in enumerate(PROGRAM.findall((DOCS / f"{page}.md").read_text(encoding="utf-8")), start=1)
    }


def typed_programs() -> dict[str, str]:
    """Return each Python example of the README and the guides, by a name that is valid for a module."""
    examples = {
        f"{page.parent.name * (page.parent.name == 'reference')}{page.stem.lower().replace('-', '_')}_{number}": textwrap.dedent(
            code
        )
        for page in (DOCS.parent / "README.md", *DOCS.glob("*.md"), DOCS / "reference" / "recipes.md")
        for number, code in enumerate(PROGRAM.findall(page.read_text(encoding="utf-8")), start=1)
    }
    return examples | {path.stem: path.read_text(encoding="utf-8") for path in DOCS.glob("examples/*.py")}


def write_typed_programs(directory: Path) -> int:
    """Write the examples and `typed_program.py` for a type checker, and return the number of files."""
    programs = typed_programs()
    for name, code in programs.items():
        module = re.match(r"# (\w+)\.py\n", code)  # another example may import it
        (directory / f"{module[1] if module else name}.py").write_text(code, encoding="utf-8")
    shutil.copy(Path(__file__).with_name("typed_program.py"), directory)
    return len(programs) + 1


def with_long_timeouts(program: str, ttl: int) -> str:
    """Return the program with a request timeout of a minute, and this TTL for its locks."""
    program = re.sub(r"\b(connect|connect_async|from_environment|client)\((timeout=\d+)?\)", r"\1(timeout=60)", program)
    return re.sub(r"\bttl=\d+", f"ttl={ttl}", program)
