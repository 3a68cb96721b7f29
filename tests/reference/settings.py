"""The reference of settings."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

from coordd.server import reload
from coordd.server.settings import ServerSettings
from coordd.settings.config import Row, describe
from coordd_agent import settings_file
from coordd_agent.settings import AgentSettings
from coordd_cli.core.settings import CliSettings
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
    parents = {_parent(row.key) for row in rows}
    tables = [row for row in rows if row.key in parents and row.setting.form is None]
    groups: dict[str, list[Row]] = {"": [], **{table.key: [] for table in tables}}
    for row in rows:
        if row not in tables:
            key = _parent(row.key)
            while key not in groups:  # a table that may also be written as a string stays with its parent
                key = _parent(key)
            groups[key].append(row)
    yield _table(groups[""], _ON_RELOAD.get(settings))
    for table in tables:
        is_list = any(row.key.startswith(f"{table.key}[]") for row in rows)
        yield f"### {title}: `[[{table.key}]]`" if is_list else f"### {title}: `[{table.key}]`"
        yield markdown.prose(markdown.sentence(table.setting.help))
        yield _table(groups[table.key], _ON_RELOAD.get(settings))


def _parent(key: str) -> str:
    return key.rpartition(".")[0].removesuffix("[]")


def _table(rows: list[Row], on_reload: Callable[[str], str] | None) -> str:
    header = ["Setting", "Default", "Values", *(["Reload"] if on_reload else []), "Meaning"]
    return markdown.table(header, (_cells(row, on_reload) for row in rows))


def _cells(row: Row, on_reload: Callable[[str], str] | None) -> list[str]:
    reloads = [on_reload(row.key)] if on_reload else []
    return [f"`{row.key}`", _default(row), row.setting.allowed(row.kind), *reloads, markdown.sentence(row.setting.help)]


def _default(row: Row) -> str:
    default = row.setting.default
    if row.setting.required:
        return "required"
    if default in (None, "", (), {}, Path()):
        return "none"
    return f"`{json.dumps(default, default=str)}`"
