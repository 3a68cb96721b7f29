"""Escapes control characters on their way to a terminal, and never on their way to a pipe or a file.

Names and values may come from anybody, and a terminal acts on the escape sequences in them: they can
hide text, rename the window or set the clipboard.
"""

import io
import re
import sys
from typing import Any

_CONTROL = re.compile(r"\r(?!\n)|[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\udc80-\udcff]")
"""All but line ends and tabs, the characters that reorder text, and undecodable bytes of file names."""


def escape_controls(text: str) -> str:
    return _CONTROL.sub(lambda match: ascii(match[0])[1:-1], text)


class _Terminal(io.TextIOWrapper):
    def write(self, text: str, /) -> int:
        super().write(escape_controls(text))
        return len(text)


def protect_terminal() -> None:
    """Make standard output and standard error escape all text, if they are terminals."""
    for name in ("stdout", "stderr"):
        stream: Any = getattr(sys, name)
        if type(stream) is io.TextIOWrapper and stream.isatty():
            buffer = open(stream.fileno(), "wb", closefd=False)  # noqa: SIM115  # used until the exit
            setattr(sys, name, _Terminal(buffer, stream.encoding, stream.errors, line_buffering=True))


def print_styled(line: str) -> None:
    """Print a line with its escape sequences. The caller has escaped the untrusted parts."""
    if isinstance(sys.stdout, _Terminal):
        io.TextIOWrapper.write(sys.stdout, f"{line}\n")
    else:
        sys.stdout.write(f"{line}\n")


def for_stdout(content: bytes) -> bytes:
    """Return the bytes to write for a value: escaped for a terminal, and otherwise unchanged."""
    if not sys.stdout.isatty():
        return content
    encoding = sys.stdout.encoding
    return escape_controls(content.decode(encoding, "backslashreplace")).encode(encoding)


def print_bytes(content: bytes) -> None:
    sys.stdout.buffer.write(for_stdout(content))
    sys.stdout.buffer.flush()
