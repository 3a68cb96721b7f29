"""Read a file that was made by `consul snapshot save`.

It is a compressed tar archive with `meta.json`, `state.bin` and `SHA256SUMS`. `state.bin` holds
MessagePack values: first a header, and then for each record a byte with its kind, and the record
itself. A record is a map with the field names of Consul's API.

The file does not distinguish texts from bytes. Both are read as texts, and `_raw` turns them back
into bytes.
"""

import hashlib
import struct
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import IO, Any

from coordd import limits
from coordd.backups.tar_stream import UNREADABLE, Budget, TarStream
from coordd.errors import ConfigError
from coordd.limits.nesting import LimitError, check_depth
from coordd.processes.advice import shell_command
from coordd.services.check_kinds import NODE_CHECK
from coordd_cli.consul.source_state import Document, Key, OldState

_STATE, _SUMS = "state.bin", "SHA256SUMS"
_REGISTER, _KEY, _QUERY, _TOKEN, _POLICY, _ROLE = 0, 2, 7, 17, 19, 23
_SESSION, _LEGACY_TOKEN, _AUTOPILOT = 3, 4, 9
_LEFT = {
    _SESSION: "sessions",
    _LEGACY_TOKEN: "tokens in the form before Consul 1.4",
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
    try:
        with path.open("rb") as file:
            return _from_archive(path, file)
    except UNREADABLE as error:
        raise ConfigError(f"{path} can't be read as a file of `consul snapshot save`: {error}") from error


def _from_archive(path: Path, file: IO[bytes]) -> OldState:
    budget = Budget(limits.CONSUL_SNAPSHOT)
    archive = TarStream(file, budget)
    state, digest, sums = None, "", None
    for member in archive.members():
        if member.name == _STATE:
            decoder = _Decoder(archive.pieces(member.size), budget)
            state, digest = _decode_state(path, decoder), decoder.sha256.hexdigest()
        elif member.name in (_SUMS, "meta.json"):
            content = archive.read(min(member.size, limits.BACKUP_METADATA.size))
            if b'"Format": "coordd' in content:
                raise ConfigError(f"{path} is a backup of coordd: {shell_command('coordctl backup restore {}', path)}")
            sums = content if member.name == _SUMS else sums
    archive.finish()
    if state is None or sums is None:
        raise ConfigError(f"{path} is not a file from `consul snapshot save`: it has no {_STATE}")
    if digest.encode() not in sums:
        raise ConfigError(f"{path} is damaged: the checksum of its {_STATE} does not match")
    return state


def _decode_state(path: Path, decoder: _Decoder) -> OldState:
    state, nodes = OldState(), dict[str, Document]()
    try:
        for kind, record in decoder.records():
            _add(kind, record, state, nodes)
        for node in nodes.values():
            _add_node(node, state)
        _unlink_deleted_roles(state)
    except LimitError:
        raise
    except (struct.error, AttributeError, KeyError, TypeError, ValueError, OverflowError) as error:
        raise ConfigError(
            f"{path}: its state can't be read, by {type(error).__name__} {error}; try --from http://…"
        ) from error
    return state


def _unlink_deleted_roles(state: OldState) -> None:
    """Remove the links to deleted roles. Consul stores them, and omits them only in its API."""
    existing = {role["ID"] for role in state.roles}
    for token in state.tokens:
        if token.get("Roles"):
            token["Roles"] = [link for link in token["Roles"] if link["ID"] in existing]


def _add_node(node: Document, state: OldState) -> None:
    checks = [check for check in node["Checks"] if check["CheckID"] != NODE_CHECK]
    if len(checks) == len(node["Checks"]):
        state.nodes.append(node)
        return
    state.agent_checks += checks
    state.agent_tags[node["Node"]] = {service["ID"]: service.get("Tags") or [] for service in node["Services"]}
    state.agent_services[node["Node"]] = {
        service["ID"]: service["Service"]
        for service in node["Services"]
        if not service.get("Kind") and service["ID"] != "consul"
    }


def _add(kind: int, record: Document, state: OldState, nodes: dict[str, Document]) -> None:
    state.has_acl |= kind in (_TOKEN, _LEGACY_TOKEN)
    if kind == _REGISTER and record.get("PeerName"):  # from a peered cluster, which would send it again
        state.left["records of peers"] = state.left.get("records of peers", 0) + 1
    elif kind == _REGISTER:
        state.datacenter = state.datacenter or record["Datacenter"]
        node = nodes.setdefault(record["Node"], {**record, "Services": [], "Checks": []})
        node["Services"] += [record["Service"]] if record["Service"] else []
        node["Checks"] += [record["Check"]] if record["Check"] else []
    elif kind == _KEY:
        state.add_key(Key(record["Key"], _raw(record["Value"] or ""), record["Flags"]), record)
    elif kind == _AUTOPILOT:
        state.autopilot = dict(record)
    elif kind == _TOKEN:
        state.tokens.append({**record, "ExpirationTime": _time(record.get("ExpirationTime"))})
    elif kind in (_QUERY, _POLICY, _ROLE):
        {_QUERY: state.queries, _POLICY: state.policies, _ROLE: state.roles}[kind].append(record)
    elif kind in _LEFT:
        state.left[_LEFT[kind]] = state.left.get(_LEFT[kind], 0) + 1
    if kind == _SESSION:
        state.sessions[record["ID"]] = record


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
_ITEM_BYTES = 64
"""About the memory of an item in a list or map."""
_VALUES_PER_RECORD = 8
"""A record takes about as long as this many values, even if it is empty."""


class _Decoder:
    """Decodes `state.bin` as a stream. msgspec decodes only complete buffers."""

    def __init__(self, pieces: Iterator[bytes], budget: Budget) -> None:
        self.sha256 = hashlib.sha256()
        self._pieces, self._budget = pieces, budget
        self._buffer, self._at = b"", 0
        self._record_bytes = 0

    def records(self) -> Iterator[tuple[int, Document]]:
        """Yield kind and content of each record. Raises: ValueError and others for broken data."""
        self._value(1)
        while self._at < len(self._buffer) or self._fill(1):
            self._record_bytes = 0
            self._budget.add_values(_VALUES_PER_RECORD)
            yield self._take(1)[0] & ~_IGNORABLE, self._value(1)

    def _value(self, depth: int) -> Any:
        if self._at == len(self._buffer) and not self._fill(1):
            raise ValueError("it ends inside a record")
        first = self._buffer[self._at]
        self._at += 1
        if 0xA0 <= first < 0xC0:  # most values are short strings, which `_ITEM_BYTES` covers
            return self._take(first & 0x1F).decode("utf-8", "surrogateescape")
        if first in _PLAIN:
            return _PLAIN[first]
        if first < 0x80 or first >= 0xE0:
            return first if first < 0x80 else first - 0x100
        if form := _NUMBERS.get(first):
            return self._number(form)
        if first in _SIZED:
            form, kind = _SIZED[first]
            return self._sized(kind, self._number(form), depth)
        if first < 0xA0:
            return self._sized("map" if first < 0x90 else "list", first & 0x0F, depth)
        raise ValueError(f"the byte 0x{first:02x} is not valid MessagePack")

    def _number(self, form: str) -> Any:
        return struct.unpack(form, self._take(struct.calcsize(form)))[0]

    def _sized(self, kind: str, size: int, depth: int) -> Any:
        self._record_bytes += size if kind == "text" else size * _ITEM_BYTES
        if self._record_bytes > limits.CONSUL_RECORD.size:
            raise LimitError(limits.CONSUL_RECORD.too_large)
        if kind == "text":
            return self._take(size).decode("utf-8", "surrogateescape")
        check_depth(depth, limits.CONSUL_RECORD)
        self._budget.add_values(size)
        if kind == "list":
            return [self._value(depth + 1) for _ in range(size)]
        return {self._value(depth + 1): self._value(depth + 1) for _ in range(size)}

    def _take(self, size: int) -> bytes:
        if len(content := self._buffer[self._at : self._at + size]) < size:
            if not self._fill(size):
                raise ValueError("it ends inside a record")
            content = self._buffer[:size]
        self._at += size
        return content

    def _fill(self, size: int) -> bool:
        """Read until this many bytes are buffered. Returns False if the file ends before."""
        parts = [self._buffer[self._at :]]
        while sum(map(len, parts)) < size and (piece := next(self._pieces, b"")):
            self.sha256.update(piece)
            parts.append(piece)
        self._buffer, self._at = b"".join(parts), 0
        return len(self._buffer) >= size
