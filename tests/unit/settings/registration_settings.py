"""Generates the files in configs/, and the tables of services and checks in docs/reference/services.md.

`python -m tests.unit.settings.registration_settings` rewrites them, and a test checks that they are current.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

from coordd.services.check_kinds import ABOUT_HOST, KINDS, Kind
from coordd.services.service import SERVICE
from tests.support.runner.installed_copy import find_difference
from tests.unit.settings import example_files
from tests.unit.settings.examples import CONFIGS

PAGE = CONFIGS.parent / "docs" / "reference" / "services.md"


def main() -> None:
    if difference := find_difference():
        sys.exit(difference)
    for path, text in current().items():
        path.write_text(text, encoding="utf-8")


def current() -> dict[Path, str]:
    """Return the expected content of each generated file."""
    page = PAGE.read_text(encoding="utf-8")
    page = _replace(page, r"(?s)\| Field \| Option \|.*?(?=\n\n|\n*\Z)", "\n".join(_service_rows()))
    page = _replace(page, r"(?s)\| Setting \| Option \|.*?(?=\n\n|\n*\Z)", "\n".join(_check_rows()))
    *fields, last = (f"`{name}`" for name in ABOUT_HOST)
    sentence = f"Checks with {', '.join(fields)} or {last} reveal host information."
    page = _replace(page, r"(?m)^Checks with .* reveal host information\.$", sentence)
    return {PAGE: page, **example_files.current()}


def _replace(whole: str, pattern: str, text: str) -> str:
    replaced, count = re.subn(pattern, lambda _: text, whole)
    assert count == 1, f"expected exactly one match of {pattern}"
    return replaced


def _service_rows() -> Iterator[str]:
    yield "| Field | Option | Consul's name | Meaning |"
    yield "|---|---|---|---|"
    for field in SERVICE:
        option = (
            f"`--{(field.option or field.name).replace('_', '-')}`" if not field.setting.required else "the argument"
        )
        yield f"| `{field.name}` | {option if field.is_native else 'only over HTTP'} | `{field.consul}` | {field.setting.help} |"


def _check_rows() -> Iterator[str]:
    yield "| Setting | Option | Consul's name | Result | Further settings |"
    yield "|---|---|---|---|---|"
    for kind in KINDS:
        further = ", ".join(f"`{name}`" for name in kind.options)
        consul = f"`{kind.target.consul}`" if kind.target.consul else ""
        yield f"| `{kind.field}` | {_option(kind)} | {consul} | {kind.result} | {further} |"


def _option(kind: Kind) -> str:
    flag = "--" + kind.field.removesuffix("_ms").replace("_", "-")
    if kind.files_only:
        return "only in files"
    return f"`{flag}`" if kind.target.kind is bool else f"`{flag} {kind.metavar}`"


if __name__ == "__main__":
    main()
