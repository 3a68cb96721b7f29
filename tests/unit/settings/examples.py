"""Paths of the example files, and a check that unknown keys in them are refused."""

from pathlib import Path
from typing import Any

import pytest

from coordd.errors import ConfigError
from coordd.settings.config import build, describe

CONFIGS = Path(__file__).parents[3] / "configs"


def tables(cls: type) -> list[str]:
    """Return the dotted names of all tables in `cls`, with "" for the top level."""
    return ["", *dict.fromkeys(row.key.rpartition(".")[0] for row in describe(cls) if "." in row.key)]


def check_strict(values: dict[str, Any], cls: type, table: str) -> None:
    """Add an unknown key to `table`, and check that the error names the file, the key and the nearest known key."""
    inner: Any = values
    path = ""
    for part in filter(None, table.split(".")):
        name = part.removesuffix("[]")
        inner = inner.setdefault(name, [{}] if part.endswith("[]") else {})
        path += name
        if part.endswith("[]"):
            inner, path = inner[0], path + "[0]"
        path += "."
    known = next(row.key for row in describe(cls) if row.key.rpartition(".")[0] == table)
    nearest = known.rpartition(".")[2]
    inner[nearest + "x"] = 1
    with pytest.raises(ConfigError) as caught:
        build(cls, values, "example.toml")
    text = str(caught.value)
    assert text.startswith(f"example.toml: {path}{nearest}x is not a known setting; the nearest is ")
    assert text.endswith(nearest)


EXAMPLE = CONFIGS / "server.toml"
