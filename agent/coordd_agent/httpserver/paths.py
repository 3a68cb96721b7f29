"""Decodes URL paths, and removes their empty, `.` and `..` segments.

Consul's keys may hold any bytes, while coordd's keys are strings. So each byte that is not valid
UTF-8 maps to its own character, from U+10FF80 to U+10FFFF, and distinct keys stay distinct.
Consul's JSON shows such a byte as U+FFFD, and so does `shown`.
"""

import codecs
import re
from urllib.parse import unquote_to_bytes

from coordd_agent.httpserver.errors import HttpError

NATIVE_PATH = "/v1/coordd/request"
"""The endpoint that carries the protocol of `coordd.client`."""
_FIRST = 0x10FF00
_SHOWN = {_FIRST + byte: "\ufffd" for byte in range(0x80, 0x100)}
_BROKEN = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_BEYOND_ASCII = re.compile(rb"[\x80-\xff]")
_UNCLEAN = re.compile(rb"//|/\.{1,2}(/|$)")


def _keep_byte(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeDecodeError):
        raise error
    return "".join(chr(_FIRST + byte) for byte in error.object[error.start : error.end]), error.end


KEEP_BYTES = "coordd_agent.keep_byte"
"""The `bytes.decode` error handler that preserves invalid bytes. Use it for strings that may name a
key."""
codecs.register_error(KEEP_BYTES, _keep_byte)


def has_broken_escape(raw: bytes) -> bool:
    """Return whether some `%` is not followed by two hexadecimal digits."""
    return b"%" in raw and _BROKEN.search(raw) is not None


def decode(raw: bytes) -> str:
    """Return the path as text. Raises: HttpError for a broken escape or a character that can't be
    printed."""
    if b"%" in raw:
        if has_broken_escape(raw):
            raise HttpError(400, "400 Bad Request")
        raw = unquote_to_bytes(raw)
    try:
        path = raw.decode()
        printed = path
    except UnicodeDecodeError:
        path, printed = raw.decode(errors=KEEP_BYTES), raw.decode(errors="replace")
    if not printed.isprintable():
        raise HttpError(400, "")
    return path


def shown(key: str) -> str:
    return key if key.isascii() else key.translate(_SHOWN)


def is_unclean(raw: bytes) -> bool:
    """Return whether a path has empty, `.` or `..` parts. `%2F` does not separate parts."""
    return _UNCLEAN.search(raw) is not None


def clean(path: str) -> str:
    """Return the path without empty, `.` and `..` parts."""
    parts: list[str] = []
    for part in path.split("/"):
        if part == "..":
            del parts[-1:]
        elif part not in ("", "."):
            parts.append(part)
    return "/" + "/".join(parts) + ("/" if parts and path.endswith("/") else "")


def path_of(url: bytes) -> bytes:
    """Return the path of a URL. Clients that take the agent for a proxy send scheme and host, too."""
    _, _, rest = url.partition(b"://")
    return b"/" + rest.partition(b"/")[2] if rest else url


def with_ascii_line(data: bytes) -> bytes:
    """Percent-encode non-ASCII bytes in the request line, because httptools rejects them."""
    end = data.find(b"\r\n")
    line = data[:end] if end >= 0 else data
    return (
        data if line.isascii() else _BEYOND_ASCII.sub(lambda match: b"%%%02X" % match[0][0], line) + data[len(line) :]
    )
