"""No number in a command crashes the state machine, even if it does not fit into SQLite."""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from coordd.messages.archive import BeginRestore
from coordd.messages.command import KvPut, RaiseFeatureLevel, command_decoder, encode
from coordd.messages.entry import UNREADABLE
from tests.support.state.harness import StateHarness
from tests.unit.state.recording import STORY

NOT_VARIED = (RaiseFeatureLevel, BeginRestore)
"""Variants of these commands would make the following commands fail."""
LARGE = (1 << 63, (1 << 64) - 1, (1 << 63) - 1)
"""The smallest number that does not fit, the largest that msgpack encodes, and the largest that fits."""


def varied(value: Any, number: int) -> Iterator[Any]:
    """Yield copies of `value`, each with one integer replaced by `number`."""
    if isinstance(value, int) and not isinstance(value, bool):
        yield number
    elif isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            for part in varied(getattr(value, name), number):
                yield msgspec.structs.replace(value, **{name: part})
    elif isinstance(value, tuple):
        for position, item in enumerate(value[:2]):
            for part in varied(item, number):
                yield (*value[:position], part, *value[position + 1 :])


@pytest.mark.slow
def test_large_numbers_do_not_crash_the_state_machine(state: StateHarness) -> None:
    tried = 0
    for command in STORY:
        for number in LARGE if not isinstance(command, NOT_VARIED) else ():
            for variant in varied(command, number):
                try:
                    command_decoder.decode(encode(variant))
                except UNREADABLE:
                    continue  # The leader rejects it before proposing it.
                state.run(variant)
                tried += 1
        state.run(command)
    assert tried > 1_000
    state.done(KvPut("a", b"1"))
