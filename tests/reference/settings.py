"""The reference of settings."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

from coordd.server import reload
from coordd.server.settings import ServerSettings
from coordd.settings.config import Row, describe
from coordd_agent import settings_file
from coordd_agent.settings import AgentSettings
from coordd_cli.settings import CliSettings
from tests.reference import markdown

_PROGRAMS = (
    ("Server", ServerSettings, "`/etc/coordd/server.toml`", "COORDD_"),
    ("Agent", AgentSettings, "`/etc/coordd/agent.toml`", "COORDD_AGENT_"),
    ("coordctl", CliSettings, "`~/.config/coordd/coordctl.toml` or `/etc/coordd/coordctl.toml`", "COORD_"),
)
_ON_RELOAD: dict[type, Callable[[str], str]] = {
    ServerSettings: lambda key: "yes" if reload.is_reloadable(key) else "no",
    AgentSettings: lambda key: (
        "yes" if settings_file.is_reloadable(key) else "contents" if key in settings_file.REREAD else "no"
    ),
}


def page() -> str:
    introduction = (
        "A dotted name is a key in a table: `raft.election_ms` is `election_ms` in `[raft]`. `servers[]` is a list of tables,\n"
        "`[[servers]]`. [Environment variables](../environment.md#environment-variables) override the files.\n\n"
        "*Reload* says whether SIGHUP, or `coordctl reload` for an agent, applies a change. Other changes need a restart.\n"
        "*contents* means that the file or directory is read again, but another path needs a restart."
    )
    return markdown.page("Settings", [introduction, *(part for program in _PROGRAMS for part in _section(*program))])


def _section(title: str, settings: type, file: str, prefix: str) -> Iterator[str]:
    yield f"## {title}"
    yield f"File: {file}. Variables begin with `{prefix}`."
    rows = describe(settings)
    tables = {row.key.rpartition(".")[0].removesuffix("[]") for row in rows}
    header, cells = ["Setting", "Default", "Values", "Meaning"], [[*_row(row, row.key in tables)] for row in rows]
    if on_reload := _ON_RELOAD.get(settings):
        header.insert(3, "Reload")
        for row, line in zip(rows, cells, strict=True):
            line.insert(3, "" if row.key in tables and row.setting.form is None else on_reload(row.key))
    yield markdown.table(header, cells)


def _row(row: Row, is_table: bool) -> tuple[str, ...]:
    meaning = markdown.sentence(row.setting.help)
    if is_table and row.setting.form is None:
        return f"`{row.key}`", "", row.setting.allowed(row.kind), meaning
    return f"`{row.key}`", _default(row), row.setting.allowed(row.kind), meaning


def _default(row: Row) -> str:
    default = row.setting.default
    if row.setting.required:
        return "required"
    if default in (None, "", (), {}, Path()):
        return "none"
    return f"`{json.dumps(default, default=str)}`"
