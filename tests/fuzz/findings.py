"""Inputs that have broken a property of their target. Each is a test."""

import struct
import tarfile
from typing import NamedTuple

from msgspec.msgpack import encode

from tests.fuzz.archives import NEXT


class Finding(NamedTuple):
    target: str
    name: str
    data: bytes


def _tar_header(size: int) -> bytes:
    member = tarfile.TarInfo("state.bin")
    member.size = size
    return member.tobuf(tarfile.USTAR_FORMAT)


_LOG = encode({"index": 5, "term": 1, "cluster": "c1"}) + NEXT
_NESTED = b"\x91" * 20_000 + b"\0"
_NODE = {"Datacenter": "dc1", "Node": "n", "Service": None, "Check": {"Name": "c"}}
_TOKEN = {"ExpirationTime": struct.pack(">Bqih", 1, 1 << 56, 0, 0)}

FINDINGS = (
    Finding("backup", "truncated chunk of a table that is not restored", b"{}" + NEXT + b"\1"),
    Finding("backup", "number as a chunk that is not restored", b"{}" + NEXT + b"\1\0"),
    Finding("backup", "deeply nested row", b"{}" + NEXT + b"\0\x91\x92\xa2kv" + _NESTED),
    Finding("backup-log", "empty record", _LOG),
    Finding("backup-log", "record that is no batch", _LOG + b"\x80"),
    Finding("backup-log", "batch without entries", _LOG + encode((0, []))),
    Finding("backup-log", "command without its header", _LOG + encode((0, [(1, b"\1")]))),
    Finding("backup-log", "deeply nested start", b"\x81\xa1a" + _NESTED),
    Finding("consul-snapshot", "record that is no map", b"\x80\0\x13"),
    Finding("consul-snapshot", "check without an id", b"\x80\0" + encode(_NODE)),
    Finding("consul-snapshot", "expiry after the year 9999", b"\x80\x11" + encode(_TOKEN)),
    Finding("filter", "invalid pattern with a lone surrogate", rb'Name matches "[\ud800"'),
    Finding("go-template", "huge indent of a number", b"{{indent 99999999999 1}}"),
    Finding("go-template", "map with keys of two types", b'{{sprig_set scratch 0 "a"}}'),
    Finding("go-template", "value that doubles at each step", b'{{"a"' + b"|toJSON" * 40 + b"}}"),
    Finding("tar", "header that claims 7 GiB", _tar_header(7 << 30)),
    Finding("consul-json", "unknown field with a lone surrogate", b'\x05{"\\ud800": 1}'),
    Finding("consul-json", "error that is its own cause", b'\x05{"CreateIndex": 118446744073709551616}'),
    Finding(
        "dns-client",
        "HTTPS record with a truncated ALPN",
        b"\x81\0\0\1\0\0\0\0\xc0\x0c\0\x41\0\1\0\0\0\x1e\0\x0a\0\1\0\0\1\0\3\x42h2",
    ),
    Finding(
        "dns-client",
        "SRV record in a NOTIMP response",
        b"\x81\4\0\1\0\0\0\0\xc0\x0c\0\x21\0\1\0\0\0\x1e\0\7\0\0\0\0\0\1\0",
    ),
    Finding("grpc-check", "ORIGIN frame", b"\0\0\0\x0c\0\0\0\0\0"),
)
