"""Numbers that do not fit into SQLite: no command may end the servers, whatever stands in it."""

from collections.abc import Iterator
from typing import Any

import msgspec

from coordd.messages.archive import BeginRestore
from coordd.messages.command import KvPut, RaiseFeatureLevel, command_decoder, encode
from coordd.messages.entry import UNREADABLE
from tests.unit.state.harness import StateHarness
from tests.unit.state.recording import STORY

ALONE = (RaiseFeatureLevel, BeginRestore)
"""Commands after which others are not taken any more."""
LARGE = (1 << 63, (1 << 64) - 1, (1 << 63) - 1)
"""The first that does not fit, the last that can be sent, and the last that fits."""


def varied(value: Any, number: int) -> Iterator[Any]:
    """The same value with one of its numbers replaced."""
    if isinstance(value, int) and not isinstance(value, bool):
        yield number
    elif isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            for part in varied(getattr(value, name), number):
                yield msgspec.structs.replace(value, **{name: part})
    elif isinstance(value, tuple):
        for place, one in enumerate(value[:2]):
            for part in varied(one, number):
                yield (*value[:place], part, *value[place + 1 :])


def test_no_number_ends_the_servers() -> None:
    state = StateHarness()
    tried = 0
    for command in STORY:
        for number in LARGE if not isinstance(command, ALONE) else ():
            for odd in varied(command, number):
                try:
                    command_decoder.decode(encode(odd))
                except UNREADABLE:
                    continue  # a leader refuses it before it comes into the log
                state.run(odd)
                tried += 1
        state.run(command)
    assert tried > 1_000
    state.done(KvPut("a", b"1"))
