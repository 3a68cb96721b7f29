"""Command fields of a later feature level are invisible to older servers while they are unused."""

from typing import Annotated

import msgspec
import pytest

from coordd.errors import InvariantError
from coordd.messages import levels
from coordd.messages.command import LaterFields, Register, ServiceDefinition, Step, Transaction, command_decoder, encode
from coordd.messages.entry import COMMAND, decode_command
from coordd.messages.versioned_fields import fields_level, since
from tests.unit.state import recording


class Old(msgspec.Struct, frozen=True, array_like=True, tag="x", forbid_unknown_fields=True):
    """The same command as an older version knows it."""

    a: int
    b: str = ""


class Part(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    a: int
    more: Annotated[str, since(3)] = ""


class New(msgspec.Struct, frozen=True, array_like=True, tag="x", forbid_unknown_fields=True):
    a: int
    b: str = ""
    c: Annotated[dict[str, int], since(2)] = {}
    d: Annotated[tuple[Part, ...], since(4)] = ()


def test_command_without_later_fields_encodes_as_before() -> None:
    assert msgspec.msgpack.decode(encode(New(7, "y")), type=Old) == Old(7, "y")
    assert encode(New(7, "y")) == encode(Old(7, "y"))
    assert fields_level(New(7, "y")) == 0


@pytest.mark.parametrize(
    ("command", "level"),
    [(New(1, c={"k": 1}), 2), (New(1, d=(Part(1),)), 4), (New(1, d=(Part(1, "more"),)), 4), (Part(1, "more"), 3)],
    ids=repr,
)
def test_command_with_a_later_field_has_its_level_and_round_trips(command: msgspec.Struct, level: int) -> None:
    assert fields_level(command) == level
    assert msgspec.msgpack.decode(encode(command), type=type(command)) == command


def test_later_fields_count_inside_transactions_too() -> None:
    fields = (LaterFields("service", "w", {"a": "b"}),)
    change = Register("n", "1", services=(ServiceDefinition("w", "w"),), external=True, later_fields=fields)
    for command in (change, Transaction((Step(change=change),))):
        assert levels.level_of(command) == 4


def test_extension_field_comes_after_the_others() -> None:
    class Wrong(msgspec.Struct):
        a: Annotated[int, since(2)] = 0
        b: int = 0

    with pytest.raises(InvariantError, match="must come last"):
        encode(Wrong())


def test_level_1_commands_keep_their_encoding() -> None:
    """A level 1 server stops at a command with an unknown field."""
    for line in recording.load(recording.file_of(levels.FIRST)):
        entry = bytes.fromhex(line.entry)
        if entry[0] == COMMAND:
            command = command_decoder.decode(decode_command(entry)[1])
            assert encode(command) == bytes(decode_command(entry)[1]), command
            assert levels.level_of(command) == levels.FIRST
