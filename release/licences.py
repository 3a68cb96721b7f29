"""Generates the package's copyright file from the metadata of the bundled distributions."""

import importlib.metadata
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

from release.tools import BuildError

_HEADER = """\
coordd
Copyright The coordd authors

Licensed under the Apache License, Version 2.0: see /usr/share/common-licenses/Apache-2.0.

The package bundles the following Python distributions, as wheels from PyPI. Each is listed with
the licence files of its wheel. A wheel may contain further libraries.
"""
_FILE_NAME = re.compile(r"LICEN[CS]E|COPYING|NOTICE", re.IGNORECASE)
_COMMON = {
    "Apache-2.0": r"Apache License\s+Version 2\.0, January 2004",
    "LGPL-2.1": r"GNU LESSER GENERAL PUBLIC LICENSE\s+Version 2\.1",
}
"""Debian's policy asks for a reference to these licences instead of their text."""


def copyright_file(tree: Path, site_packages: Path) -> str:
    parts = [_HEADER]
    for directory in sorted(site_packages.glob("*.dist-info")):
        distribution = importlib.metadata.Distribution.at(directory)
        if distribution.name != "coordd":
            parts += [f"{'=' * 78}\n{distribution.name} {distribution.version}\n", *_licences(tree, directory)]
    return "\n".join(parts)


def _licences(tree: Path, directory: Path) -> Iterator[str]:
    files = sorted(path for path in directory.rglob("*") if path.is_file() and _FILE_NAME.match(path.name))
    if not files:
        raise BuildError(f"{directory.name} has no licence file, so the package can't bundle it")
    for path in files:
        text = path.read_text(encoding="utf-8", errors="replace").strip("\n")
        if common := next((name for name, title in _COMMON.items() if re.search(title, text)), None):
            text = f"This file contains /usr/share/common-licenses/{common}, and may have further notices."
        yield f"/{path.relative_to(tree)}\n\n{textwrap.indent(text, '    ')}\n"
