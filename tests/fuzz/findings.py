"""Inputs that have broken a property of their target. Each is a test."""

from typing import NamedTuple


class Finding(NamedTuple):
    target: str
    name: str
    data: bytes


FINDINGS = (
    Finding("consul-json", "unknown field with a lone surrogate", b'\x05{"\\ud800": 1}'),
    Finding("consul-json", "error that is its own cause", b'\x05{"CreateIndex": 118446744073709551616}'),
    Finding(
        "dns-client",
        "HTTPS record with a truncated ALPN",
        b"\x81\0\0\1\0\0\0\0\xc0\x0c\0\x41\0\1\0\0\0\x1e\0\x0a\0\1\0\0\1\0\3\x42h2",
    ),
    Finding("grpc-check", "ORIGIN frame", b"\0\0\0\x0c\0\0\0\0\0"),
)
