"""Extension fields of nodes, services and checks. They share one table, so a new field needs
neither a column nor a feature level. Registering an object again replaces all of its fields."""

from collections.abc import Iterable, Mapping
from typing import TypeAlias

import msgspec

from coordd.messages.command import FieldValue, LaterFields
from coordd.state.rows import Rows, to_json
from coordd.state.schema import LaterFieldsRow

Values: TypeAlias = Mapping[tuple[str, str], dict[str, FieldValue]]
"""Fields by kind and id of the thing. The node itself has the id ""."""
NONE: Values = {}
_decode = msgspec.json.Decoder(dict[str, FieldValue]).decode


def by_thing(given: Iterable[LaterFields]) -> Values:
    return {(entry.thing, entry.id): entry.values for entry in given}


def put(rows: Rows, node: str, thing: str, id: str, given: Values) -> bool:
    values = given.get((thing, id))
    row = LaterFieldsRow(node, thing, id, to_json(values)) if values else None
    if row == (rows.later_fields.get(node, thing, id) if rows.later_fields.count else None):
        return False
    if row is None:
        rows.later_fields.delete(node, thing, id)
    else:
        rows.later_fields.put(row)
    return True


def values_of(rows: Rows, node: str, thing: str, id: str) -> dict[str, FieldValue]:
    row = rows.later_fields.get(node, thing, id) if rows.later_fields.count else None
    return _decode(row.fields) if row is not None else {}
