"""A test that runs against an older copy of the source says so."""

from importlib.machinery import ModuleSpec
from pathlib import Path

import pytest

from tests.support.runner import installed_copy


def test_a_copy_is_compared_with_the_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source, copy = tmp_path / "source", tmp_path / "site-packages"
    for directory in (source, copy):
        (directory / "some").mkdir(parents=True)
        (directory / "some" / "__init__.py").write_text("x = 1\n")
    monkeypatch.setattr(installed_copy, "ROOT", tmp_path)
    monkeypatch.setattr(installed_copy, "SOURCES", {"some": source})
    monkeypatch.setattr(
        installed_copy, "find_spec", lambda name: ModuleSpec(name, None, origin=str(copy / name / "__init__.py"))
    )
    find_difference = installed_copy.find_difference.__wrapped__  # what was found before does not count
    assert find_difference() is None
    (source / "some" / "__init__.py").write_text("x = 22\n")  # of another size: its time may be the same
    assert "make dev" in (find_difference() or "")
