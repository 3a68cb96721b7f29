"""Detection of an outdated installation."""

from importlib.machinery import ModuleSpec
from pathlib import Path

import pytest

from tests.support.runner import installed_copy


def test_installed_copy_is_compared_with_the_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source, copy = tmp_path / "source", tmp_path / "site-packages"
    for directory in (source, copy):
        (directory / "some").mkdir(parents=True)
        (directory / "some" / "__init__.py").write_text("x = 1\n")
    monkeypatch.setattr(installed_copy, "ROOT", tmp_path)
    monkeypatch.setattr(installed_copy, "SOURCES", {"some": source})
    monkeypatch.setattr(
        installed_copy, "find_spec", lambda name: ModuleSpec(name, None, origin=str(copy / name / "__init__.py"))
    )
    find_difference = installed_copy.find_difference.__wrapped__  # bypasses the cache
    assert find_difference() is None
    (source / "some" / "__init__.py").write_text("x = 22\n")  # another size, since the mtime may be equal
    assert "make dev" in (find_difference() or "")
