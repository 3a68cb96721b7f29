"""Looks up the modules, definitions and tests that the docs name."""

import ast
import functools
from pathlib import Path

ROOT = Path(__file__).parents[2]


@functools.cache
def modules() -> tuple[Path, ...]:
    return (
        *ROOT.glob("*.py"),
        *(file for part in ("coordd", "agent", "cli", "tests") for file in (ROOT / part).rglob("*.py")),
    )


@functools.cache
def names_in(path: Path) -> frozenset[str]:
    """Return the qualified names of a module's functions, classes, constants, fields and attributes."""
    names: set[str] = set()

    def collect(node: ast.AST, prefix: str) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.ClassDef):
                names.add(prefix + child.name)
                collect(child, f"{prefix}{child.name}.")
            elif isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
                names.add(prefix + child.name)
                stores = (part for part in ast.walk(child) if isinstance(part, ast.Attribute)) if prefix else ()
                names.update(prefix + store.attr for store in stores if isinstance(store.ctx, ast.Store))
            elif isinstance(child, ast.Name) and isinstance(child.ctx, ast.Store):
                names.add(prefix + child.id)
            elif isinstance(child, ast.stmt | ast.Tuple):
                collect(child, prefix)

    collect(ast.parse(path.read_text(encoding="utf-8")), "")
    return frozenset(names)


def is_test(node_id: str) -> bool:
    """Return whether a node id names a test. A parameter must name a scenario file."""
    path, _, name = node_id.partition("::")
    name, _, case = name.partition("[")
    file = ROOT / path
    if not file.is_file() or name not in names_in(file) or not name.startswith(("test_", "Test")):
        return False
    return not case or (file.parent / f"{case.removesuffix(']')}.txt").is_file()
