"""The reference of settings."""

import json
from collections.abc import Iterator
from pathlib import Path

from coordd.server.settings import ServerSettings
from coordd.settings.config import Row, describe
from coordd_agent.settings import AgentSettings
from coordd_cli.settings import CliSettings
from tests.reference import markdown

_PROGRAMS = (
    ("Server", ServerSettings, "`/etc/coordd/server.toml`", "COORDD_"),
    ("Agent", AgentSettings, "`/etc/coordd/agent.toml`", "COORDD_AGENT_"),
    ("coordctl", CliSettings, "`~/.config/coordd/coordctl.toml` or `/etc/coordd/coordctl.toml`", "COORD_"),
)


def page() -> str:
    introduction = (
        "A dotted name is a key in a table: `raft.election_ms` is `election_ms` in `[raft]`. `servers[]` is a list of tables,\n"
        "`[[servers]]`. [Environment variables](../environment.md#environment-variables) override the files."
    )
    return markdown.page("Settings", [introduction, *(part for program in _PROGRAMS for part in _section(*program))])


def _section(title: str, settings: type, file: str, prefix: str) -> Iterator[str]:
    yield f"## {title}"
    yield f"File: {file}. Variables begin with `{prefix}`."
    rows = describe(settings)
    tables = {row.key.rpartition(".")[0].removesuffix("[]") for row in rows}
    yield markdown.table(("Setting", "Default", "Values", "Meaning"), (_row(row, row.key in tables) for row in rows))


def _row(row: Row, is_table: bool) -> tuple[str, ...]:
    meaning = markdown.sentence(row.setting.help)
    if is_table and row.setting.form is None:
        return f"`{row.key}`", "", "a table", meaning
    return f"`{row.key}`", _default(row), row.setting.allowed(row.kind), meaning


def _default(row: Row) -> str:
    default = row.setting.default
    if row.setting.required:
        return "required"
    if default in (None, "", (), {}, Path()):
        return "none"
    return f"`{json.dumps(default, default=str)}`"
