"""The reference of settings."""

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path

from coordd.server import reload
from coordd.server.settings import ServerSettings
from coordd.settings import formats
from coordd.settings.config import Row, describe
from coordd_agent import settings_file
from coordd_agent.settings import AgentSettings
from coordd_cli.core.settings import CliSettings
from tests.reference import markdown

type _Groups = dict[str, tuple[Row | None, list[Row]]]
"""Each table's own row and its settings, by the table's key. The key "" has the top-level settings."""

_PROGRAMS = (
    ("Server", ServerSettings, "`/etc/coordd/server.toml`", "COORDD_"),
    ("Agent", AgentSettings, "`/etc/coordd/agent.toml`", "COORDD_AGENT_"),
    ("coordctl", CliSettings, "`~/.config/coordd/coordctl.toml` or `/etc/coordd/coordctl.toml`", "COORD_"),
)
_IS_RELOADABLE: dict[type, Callable[[str], bool]] = {
    ServerSettings: reload.is_reloadable,
    AgentSettings: settings_file.is_reloadable,
    CliSettings: lambda key: False,
}
COMMON = (
    ("Agent", "services_dir", "Define services in files"),
    ("Agent", "checks.scripts", "Allow script checks"),
    ("Agent", "containers.socket", "Register containers by their labels"),
    ("Agent", "dns.more_addresses", "Serve DNS to containers or other hosts"),
    ("Agent", "dns.recursors", "Resolve other domains too"),
    ("Agent", "http.more_addresses", "Serve the HTTP API to containers"),
    ("Agent", "http.tls.address", "Serve HTTPS to other hosts"),
    ("Agent", "http.hosts", "Reach the agent under another name"),
    ("Agent", "http.ui", "Enable the web UI"),
    ("Agent", "etcd.address", "Enable etcd's API"),
    ("Server", "audit.file", "Write an audit log"),
    ("Server", "zone", "Spread the voters across failure domains"),
)
"""The settings that the guides tell people to add to the files of `coordctl setup`."""
_FORMATS = {
    "address": formats.SERVER_ADDRESS,
    "numeric address": formats.ADDRESS,
    "name": formats.NAME,
    "domain": formats.FQDN,
    "public key": formats.PUBLIC_KEY,
    "seed": formats.SEED,
}
"""The formats that the page explains once, by their names in the column Values."""
_NOTATION = """\
A dotted name is a key in a table: `raft.election_ms` is `election_ms` in `[raft]`. `servers[]` is a list of tables,
`[[servers]]`. [Environment variables](../environment.md#environment-variables) override the files.

SIGHUP, or `coordctl reload` for an agent, applies a change of a *reloadable* setting. Other changes need a restart.
That includes a new path for a file or directory whose contents are *reloaded on SIGHUP*.

A number is an integer unless its default has a decimal point. Strings have these formats:"""


def page() -> str:
    sections = {title: _groups(describe(settings)) for title, settings, _, _ in _PROGRAMS}
    common = [(purpose, f"[`{key}`](#{_anchor(title, sections[title], key)})", title) for title, key, purpose in COMMON]
    parts = [
        "These are the settings that people usually change after `coordctl setup`:",
        markdown.table(("Purpose", "Setting", "Program"), common),
        _NOTATION,
        markdown.table(("Format", "Meaning"), ((f"_{name}_", form.text) for name, form in _FORMATS.items())),
    ]
    for title, settings, file, prefix in _PROGRAMS:
        parts += [f"## {title}", f"File: {file}. Variables begin with `{prefix}`."]
        parts += _tables(title, sections[title], _IS_RELOADABLE[settings])
    return markdown.page("Settings", parts)


def _groups(rows: list[Row]) -> _Groups:
    parents = {_parent(row.key) for row in rows}
    tables = [row for row in rows if row.key in parents and row.setting.form is None]
    groups: _Groups = {"": (None, []), **{table.key: (table, []) for table in tables}}
    for row in rows:
        if row not in tables:
            key = _parent(row.key)
            while key not in groups:  # a table that may also be written as a string stays with its parent
                key = _parent(key)
            groups[key][1].append(row)
    return groups


def _anchor(title: str, groups: _Groups, key: str) -> str:
    """Return the anchor of the heading above a setting. Raises: ValueError if there is no such setting."""
    [table] = [table for table, (_, rows) in groups.items() if any(row.key == key for row in rows)]
    return f"{title} {table}".strip().lower().replace(".", "").replace(" ", "-")


def _tables(title: str, groups: _Groups, is_reloadable: Callable[[str], bool]) -> Iterator[str]:
    for key, (table, rows) in groups.items():
        if table:
            is_list = any(row.key.startswith(f"{key}[]") for row in rows)
            yield f"### {title}: `[[{key}]]`" if is_list else f"### {title}: `[{key}]`"
            yield markdown.prose(markdown.sentence(table.setting.help))
        cells = ((f"`{row.key}`", _default(row), _values(row), _meaning(row, is_reloadable)) for row in rows)
        yield markdown.table(("Setting", "Default", "Values", "Meaning"), cells)


def _parent(key: str) -> str:
    return key.rpartition(".")[0].removesuffix("[]")


def _values(row: Row) -> str:
    text = row.setting.allowed(row.kind)
    for name, form in _FORMATS.items():
        text = text.replace(form.text, f"_{name}_")
    text = re.sub(r"a (?:whole )?number from (.*) \((.*)\)", r"\1 \2", text)
    return re.sub(r"a list of strings, each (_.*_)$", r"a list of \1", text)


def _meaning(row: Row, is_reloadable: Callable[[str], bool]) -> str:
    return markdown.sentence(row.setting.help) + " Reloadable." * is_reloadable(row.key)


def _default(row: Row) -> str:
    default = row.setting.default
    if row.setting.required:
        return "required"
    if default in (None, "", (), {}, Path()):
        return "none"
    return f"`{json.dumps(default, default=str)}`"
