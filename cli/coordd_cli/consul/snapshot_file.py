"""Read a file that was made by `consul snapshot save`.

It is a compressed tar archive with `meta.json`, `state.bin` and `SHA256SUMS`. `state.bin` holds
MessagePack values: first a header, and then for each record a byte with its kind, and the record
itself. A record is a map with the field names of Consul's API.

The file does not distinguish texts from bytes. Both are read as texts, and `_raw` turns them back
into bytes.
"""

import hashlib
import struct
import tarfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from coordd.advice import shell_command
from coordd.errors import ConfigError
from coordd.services.check_kinds import NODE_CHECK
from coordd_cli.consul.source_state import Document, Key, OldState

_STATE, _SUMS = "state.bin", "SHA256SUMS"
_REGISTER, _KEY, _QUERY, _TOKEN, _POLICY, _ROLE = 0, 2, 7, 17, 19, 23
_LEFT = {
    3: "sessions",
    4: "tokens in the form before Consul 1.4",
    12: "intentions",
    22: "settings of the service mesh",
    25: "binding rules",
    27: "auth methods",
}
_IGNORABLE = 128
"""This bit in a record's kind says that older versions of Consul may skip the record."""
_EPOCH = datetime(1, 1, 1, tzinfo=UTC)
_NEVER = 1


def from_file(path: Path) -> OldState:
    """Read the state from a snapshot. Raises: ConfigError."""
    state, nodes = OldState(), dict[str, Document]()
    try:
        for kind, record in records(_content(path)):
            _add(kind, record, state, nodes)
    except (struct.error, IndexError, KeyError, TypeError, ValueError, RecursionError) as error:
        raise ConfigError(
            f"{path}: its state can't be read, by {type(error).__name__} {error}; try --from http://…"
        ) from error
    state.has_acl = bool(state.tokens)
    state.nodes = [node for node in nodes.values() if all(check["CheckID"] != NODE_CHECK for check in node["Checks"])]
    return state


def _content(path: Path) -> bytes:
    """Return the content of `state.bin`, after checking its checksum. Raises: ConfigError."""
    try:
        with tarfile.open(path, "r:gz") as archive:
            files = {
                member.name: file.read() for member in archive if (file := archive.extractfile(member)) is not None
            }
    except (OSError, EOFError, tarfile.TarError, zlib.error) as error:
        raise ConfigError(f"{path} can't be read as a file of `consul snapshot save`: {error}") from error
    if _STATE not in files or _SUMS not in files:
        raise ConfigError(f"{path} is not a file from `consul snapshot save`: it has no {_STATE}")
    if b'"Format": "coordd' in files.get("meta.json", b""):
        raise ConfigError(f"{path} is a backup of coordd: {shell_command('coordctl backup restore {}', path)}")
    if hashlib.sha256(files[_STATE]).hexdigest() not in files[_SUMS].decode(errors="replace"):
        raise ConfigError(f"{path} is damaged: the checksum of its {_STATE} does not match")
    return files[_STATE]


def records(content: bytes) -> Iterator[tuple[int, Document]]:
    """Yield kind and content of each record. Raises: ValueError and others for broken data."""
    _, at = _value(content, 0)
    while at < len(content):
        kind = content[at] & ~_IGNORABLE
        record, at = _value(content, at + 1)
        yield kind, record


def _add(kind: int, record: Document, state: OldState, nodes: dict[str, Document]) -> None:
    if kind == _REGISTER and record.get("PeerName"):  # from a peered cluster, which would send it again
        state.left["records of peers"] = state.left.get("records of peers", 0) + 1
    elif kind == _REGISTER:
        state.datacenter = state.datacenter or record["Datacenter"]
        node = nodes.setdefault(record["Node"], {**record, "Services": [], "Checks": []})
        node["Services"] += [record["Service"]] if record["Service"] else []
        node["Checks"] += [record["Check"]] if record["Check"] else []
    elif kind == _KEY:
        state.keys.append(Key(record["Key"], _raw(record["Value"] or ""), record["Flags"]))
    elif kind == _TOKEN:
        state.tokens.append({**record, "ExpirationTime": _time(record.get("ExpirationTime"))})
    elif kind in (_QUERY, _POLICY, _ROLE):
        {_QUERY: state.queries, _POLICY: state.policies, _ROLE: state.roles}[kind].append(record)
    elif kind in _LEFT:
        state.left[_LEFT[kind]] = state.left.get(_LEFT[kind], 0) + 1


def _raw(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def _time(value: Any) -> str | None:
    """Convert a time from Go's binary form to the text that Consul's API writes."""
    if not value:
        return None
    version, seconds, nanoseconds, _ = struct.unpack(">Bqih", _raw(value))
    if version != _NEVER:
        raise ValueError("a time has an unknown form")
    return (_EPOCH + timedelta(seconds=seconds, microseconds=nanoseconds // 1000)).isoformat()


# --- MessagePack --------------------------------------------------------------------------------------------------------

_NUMBERS = {
    0xCA: ">f",
    0xCB: ">d",
    0xCC: ">B",
    0xCD: ">H",
    0xCE: ">I",
    0xCF: ">Q",
    0xD0: ">b",
    0xD1: ">h",
    0xD2: ">i",
    0xD3: ">q",
}
_SIZED = {
    0xC4: (">B", "text"),
    0xC5: (">H", "text"),
    0xC6: (">I", "text"),
    0xD9: (">B", "text"),
    0xDA: (">H", "text"),
    0xDB: (">I", "text"),
    0xDC: (">H", "list"),
    0xDD: (">I", "list"),
    0xDE: (">H", "map"),
    0xDF: (">I", "map"),
}
_PLAIN = {0xC0: None, 0xC2: False, 0xC3: True}


def _value(content: bytes, at: int) -> tuple[Any, int]:
    """Return the MessagePack value at an offset, and its end offset. msgspec decodes only complete
    buffers."""
    first = content[at]
    at += 1
    if first in _PLAIN:
        return _PLAIN[first], at
    if first < 0x80 or first >= 0xE0:
        return first if first < 0x80 else first - 0x100, at
    if form := _NUMBERS.get(first):
        return struct.unpack_from(form, content, at)[0], at + struct.calcsize(form)
    if first in _SIZED:
        form, kind = _SIZED[first]
        return _READERS[kind](content, at + struct.calcsize(form), struct.unpack_from(form, content, at)[0])
    if first < 0xC0:
        kind, mask = ("map", 0x0F) if first < 0x90 else ("list", 0x0F) if first < 0xA0 else ("text", 0x1F)
        return _READERS[kind](content, at, first & mask)
    raise ValueError(f"byte {at - 1} is 0x{first:02x}, which is not valid MessagePack")


def _text(content: bytes, at: int, size: int) -> tuple[str, int]:
    if at + size > len(content):
        raise ValueError("it ends inside a string")
    return content[at : at + size].decode("utf-8", "surrogateescape"), at + size


def _list(content: bytes, at: int, size: int) -> tuple[list[Any], int]:
    items = []
    for _ in range(size):
        item, at = _value(content, at)
        items.append(item)
    return items, at


def _map(content: bytes, at: int, size: int) -> tuple[Mapping[str, Any], int]:
    entries = {}
    for _ in range(size):
        key, at = _value(content, at)
        entries[key], at = _value(content, at)
    return entries, at


_READERS: Mapping[str, Callable[[bytes, int, int], tuple[Any, int]]] = {"text": _text, "list": _list, "map": _map}
