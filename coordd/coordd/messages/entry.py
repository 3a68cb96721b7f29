"""The content of one log entry: a byte for its kind, followed by a body.

    0                               no operation: the first entry of a new leader
    1 | header | command            a command of a client, see `command.py`
    1 | header | author | command   the same with the sender's accessor, from feature level 15 on
    2 | configuration               a change of the cluster's members

The consensus core only looks at the first byte, and decodes configurations. The leader adds the
header of a command. From then on the bytes are logged, sent and stored unchanged.
"""

import struct
from collections.abc import Callable
from functools import partial

import msgspec

from coordd.messages.decoders import LazyDecoder
from coordd.types import Configuration

UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""Errors of decoding invalid bytes: also invalid UTF-8, and arrays nested too deeply."""

NOOP = 0
COMMAND = 1
CONFIGURATION = 2

NOOP_ENTRY = bytes([NOOP])

_HEADER = struct.Struct(">BqQQQ")
COMMAND_BEGIN = _HEADER.size
"""Offset of the command in its entry, or of its author."""
_AUTHOR_MARK = b"\xc1"
"""Encloses the author. No UTF-8 contains this byte and no msgpack begins with it, so a client's
command can't supply an author."""
_configuration_decoder: LazyDecoder[Configuration] = LazyDecoder(lambda: Configuration)


class CommandHeader(msgspec.Struct, frozen=True):
    """The sender and time of a command. `client`, `number` and `lowest` are 0 if the write is not
    deduplicated."""

    state_time: int
    """Replicated time in nanoseconds, set by the leader. It never decreases along the log."""
    client: int = 0
    """Identity of the registered client (`command.RegisterClient`)."""
    number: int = 0
    """The write's sequence number, from 1."""
    lowest: int = 0
    """The client's lowest outstanding sequence number. Cached replies below it may be deleted."""
    author: str = ""
    """The accessor of the sender's token, for the timeline and key versions."""


pack_header: Callable[[int, int, int, int], bytes] = partial(_HEADER.pack, COMMAND)
"""Encodes the numbers of a `CommandHeader`. The entry is the result, followed by author and command."""


def pack_author(accessor: str) -> bytes:
    return _AUTHOR_MARK + accessor.encode() + _AUTHOR_MARK if accessor else b""


def encode_command(header: CommandHeader, command: bytes) -> bytes:
    """Return an entry with this header and an encoded command."""
    numbers = pack_header(header.state_time, header.client, header.number, header.lowest)
    return numbers + pack_author(header.author) + command


def decode_command(entry: bytes) -> tuple[CommandHeader, bytes]:
    """Split an entry of the kind COMMAND into header and command. Raises: struct.error."""
    _, state_time, client, number, lowest = _HEADER.unpack_from(entry)
    if entry[COMMAND_BEGIN : COMMAND_BEGIN + 1] != _AUTHOR_MARK:
        return CommandHeader(state_time, client, number, lowest), entry[COMMAND_BEGIN:]
    author, _, command = entry[COMMAND_BEGIN + 1 :].partition(_AUTHOR_MARK)
    return CommandHeader(state_time, client, number, lowest, author.decode(errors="replace")), command


def command_view(entry: bytes) -> memoryview:
    """Return the command in an entry, without copying it or decoding the header."""
    has_author = entry.startswith(_AUTHOR_MARK, COMMAND_BEGIN)
    begin = entry.find(_AUTHOR_MARK, COMMAND_BEGIN + 1) + 1 if has_author else COMMAND_BEGIN
    return memoryview(entry)[begin:]


def encode_configuration(configuration: Configuration) -> bytes:
    return bytes([CONFIGURATION]) + msgspec.msgpack.encode(configuration)


def decode_configuration(entry: bytes) -> Configuration:
    """Return the configuration in an entry. Raises: msgspec.DecodeError or ValidationError."""
    return _configuration_decoder.decode(memoryview(entry)[1:])
