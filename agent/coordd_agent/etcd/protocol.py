"""The schema of etcd's v3 API, parsed at import from `proto/*.proto`, so that installing needs no protoc.

`connection/wire.py` builds the protobuf classes from it, and `connection/json_form.py` the JSON mapping.

Field names, numbers and types are upstream's. Services, options and unused fields are omitted. Type
names are never sent, so some messages with identical fields are merged (`AuthResponse`), and
`Permission.Type` is called `PermissionType`.

The parser accepts a subset of proto3: messages, enums numbered from 0, `oneof` and `repeated`, with
one declaration per line. It ignores packages and nesting, so type names must be unique across files.
"""

from importlib import resources
from typing import NamedTuple


class Field(NamedTuple):
    name: str
    type: str
    """A scalar type, or the unqualified name of an enum or a message."""
    number: int
    is_list: bool
    group: str
    """The name of the field's `oneof`, or ""."""


ENUMS: dict[str, list[str]] = {}
"""The value names of each enum, indexed by number."""
MESSAGES: dict[str, list[Field]] = {}


def _load(source: str) -> None:
    """Add the types of a .proto file to `ENUMS` and `MESSAGES`. Raises: ValueError."""
    blocks: list[tuple[str, str]] = []
    for line in source.splitlines():
        match line.partition("//")[0].replace(";", "").split():
            case [] | ["syntax" | "package" | "import", *_]:
                pass
            case [name, "=", number] if int(number) == len(ENUMS[blocks[-1][1]]):
                ENUMS[blocks[-1][1]].append(name)
            case [*label, kind, name, "=", number] if label in ([], ["repeated"]):
                group = blocks[-1][1] if blocks[-1][0] == "oneof" else ""
                MESSAGES[blocks[0][1]].append(Field(name, kind.rpartition(".")[2], int(number), bool(label), group))
            case ["message", name, "{" | "{}" as braces] if not blocks and name not in MESSAGES:
                MESSAGES[name] = []
                if braces == "{":
                    blocks.append(("message", name))
            case ["enum", name, "{"] if name not in ENUMS:
                ENUMS[name] = []
                blocks.append(("enum", name))
            case ["oneof", name, "{"]:
                blocks.append(("oneof", name))
            case ["}"]:
                blocks.pop()
            case _:
                raise ValueError(f"unsupported or duplicate .proto declaration: {line.strip()!r}")


for _file in sorted((resources.files("coordd_agent.etcd") / "proto").iterdir(), key=str):
    if _file.name.endswith(".proto"):
        _load(_file.read_text("utf-8"))


def fields_of(message: str) -> list[Field]:
    return MESSAGES[message]


def value_of(enum: str, name: str) -> int:
    return ENUMS[enum].index(name)
