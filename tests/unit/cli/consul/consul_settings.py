"""Generates the tables of Consul's settings in docs/reference/consul.md from `coordd_cli.consul.settings`."""

import re
from collections.abc import Iterable
from pathlib import Path

from coordd_cli.consul.settings import SETTINGS

PAGE = Path(__file__).parents[4] / "docs" / "reference" / "consul.md"
TAKEN = "| Consul's setting | Here | What differs |\n|---|---|---|\n"
OTHERS = "| Consul's setting | Why, or what to do |\n|---|---|\n"


def main() -> None:
    PAGE.write_text(current(), encoding="utf-8")


def current() -> str:
    """Return the page with up-to-date tables."""
    taken, others = [], dict[str, list[str]]()
    for setting in SETTINGS:
        file, _, key = setting.here.partition(".")
        if file:
            taken.append((_names(setting.names), f"`{key}`{' in server.toml' * (file == 'server')}", setting.note))
        else:
            others.setdefault(setting.note, []).extend(setting.names)
    page = _with_rows(PAGE.read_text(encoding="utf-8"), TAKEN, taken)
    return _with_rows(page, OTHERS, [(_names(names), note) for note, names in others.items()])


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _with_rows(page: str, head: str, rows: Iterable[tuple[str, ...]]) -> str:
    table = head + "".join(f"| {' | '.join(row)} |\n" for row in rows)
    page, count = re.subn(re.escape(head) + r"(\|.*\n)*", lambda _: table, page)
    assert count == 1, f"{PAGE} has no place for the table"
    return page


if __name__ == "__main__":
    main()
