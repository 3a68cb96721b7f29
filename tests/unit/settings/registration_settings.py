"""What is written from the rows of settings: the files in configs/, and the tables of services and checks in docs/agents.md.

`python -m tests.unit.settings.registration_settings` writes them anew; a test looks whether they are up to date.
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

PAGE = CONFIGS.parent / "docs" / "agents.md"


def main() -> None:
    if difference := find_difference():
        sys.exit(difference)
    for path, text in current().items():
        path.write_text(text, encoding="utf-8")


def current() -> dict[Path, str]:
    """All these files as they should be."""
    page = PAGE.read_text(encoding="utf-8")
    page = _replace(page, r"(?s)\| Field \| Option \|.*?(?=\n\n|\n*\Z)", "\n".join(_service_rows()))
    page = _replace(page, r"(?s)\| Setting \| Option \|.*?(?=\n\n|\n*\Z)", "\n".join(_check_rows()))
    *fields, last = (f"`{name}`" for name in ABOUT_HOST)
    told = f"Checks with {', '.join(fields)} or {last} reveal host information."
    page = _replace(page, r"(?m)^Checks with .* reveal host information\.$", told)
    return {PAGE: page, **example_files.current()}


def _replace(whole: str, pattern: str, text: str) -> str:
    replaced, count = re.subn(pattern, lambda _: text, whole)
    assert count == 1, f"there is no place for {pattern}"
    return replaced


def _service_rows() -> Iterator[str]:
    yield "| Field | Option | Consul's name | Meaning |"
    yield "|---|---|---|---|"
    for one in SERVICE:
        option = f"`--{(one.option or one.name).replace('_', '-')}`" if not one.setting.required else "the argument"
        yield f"| `{one.name}` | {option if one.is_native else 'only over HTTP'} | `{one.consul}` | {one.setting.help} |"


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
