"""Tests share code through support modules, and wait only with the shared helpers."""

import ast
import pkgutil
import re

from tests.lint.definitions import ROOT, modules

TEST_MODULE_IMPORT = re.compile(
    r"^\s*(?:(?:from|import) tests[\w.]*\.(?:test_\w+|conftest)\b|from tests[\w.]* import .*\b(?:test_\w+|conftest)\b)",
    re.MULTILINE,
)
POLLING_HELPER = re.compile(
    r"^(?:async )?def _?(?:wait_for|wait_until|until|eventually|soon)[(\[]|^_?PATIENCE\b", re.MULTILINE
)


def files_matching(pattern: re.Pattern[str]) -> list[str]:
    files = (file for file in modules() if file.is_relative_to(ROOT / "tests"))
    return [str(file.relative_to(ROOT)) for file in files if pattern.search(file.read_text(encoding="utf-8"))]


def test_no_file_imports_from_a_test_file() -> None:
    assert files_matching(TEST_MODULE_IMPORT) == []
    assert TEST_MODULE_IMPORT.search("from tests.unit.test_a import b")
    assert TEST_MODULE_IMPORT.search("from tests.unit import test_a")


def test_only_one_module_has_polling_helpers() -> None:
    assert files_matching(POLLING_HELPER) == ["tests/support/waiting.py"]


def test_programs_in_strings_import_existing_names() -> None:
    """The linter does not see these programs, and a test that runs a broken one may only time out."""
    trees = (ast.parse(file.read_text(encoding="utf-8")) for file in modules())
    constants = (node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant))
    strings = "\n".join(value for value in constants if isinstance(value, str))
    imports = set(re.findall(r"from (coordd[\w.]*) import (\w+(?:, \w+)*)", strings))
    assert imports
    for module, names in imports:
        for name in names.split(", "):
            pkgutil.resolve_name(f"{module}.{name}")
