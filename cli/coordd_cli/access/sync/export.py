"""Formats a cluster's access control as one file for `acl sync`. No I/O."""

from collections.abc import Iterator
from datetime import datetime

import msgspec

from coordd.processes.advice import shell_command
from coordd.processes.children import toml_lines
from coordd_cli.access.sync.declarations import KINDS
from coordd_cli.access.sync.snapshot import Snapshot
from coordd_cli.core.render import visible


def exported(snapshot: Snapshot) -> dict[str, dict[str, dict[str, object]]]:
    """Return the tables by kind and name."""
    tables: dict[str, dict[str, dict[str, object]]] = {kind: {} for kind in KINDS}
    for key in sorted(snapshot.objects):
        if not snapshot.owner_of(key):
            tables[key.kind][key.name] = msgspec.json.decode(msgspec.json.encode(snapshot.objects[key]))
    return tables


def export_lines(snapshot: Snapshot) -> Iterator[str]:
    yield "# Access control for `coordctl acl sync`. This file has no secrets."
    for kind, tables in exported(snapshot).items():
        for name, table in tables.items():
            literal = _literal(table.get("rules"))
            fields = {field: value for field, value in table.items() if not (literal and field == "rules")}
            if "expires" in fields:
                fields["expires"] = datetime.fromisoformat(str(fields["expires"]))
            yield from toml_lines({name: fields}, f"{kind}.")
            if literal:
                yield f"rules = {literal}"
    if tokens := list(snapshot.hand_made_tokens()):
        yield "\n# A sync leaves these tokens alone, because they have no name. To manage one, name it,"
        yield "# and copy its table from a new export into your files."
    for token in tokens:
        yield f"#\n# {visible(token.description) or 'No description'}"
        yield f"#   {shell_command('coordctl acl token update {} --name NAME', token.accessor)}"


def _literal(rules: object) -> str:
    """Return rules as a TOML string without escapes, which is easier to edit, or "" if they need escapes."""
    if not isinstance(rules, str) or "''" in rules or not rules.replace("\n", "").replace("\t", "").isprintable():
        return ""
    return f"'''\n{rules}'''" if "\n" in rules or "'" in rules else f"'{rules}'"
