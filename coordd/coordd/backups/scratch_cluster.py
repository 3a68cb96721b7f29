"""Tries commands on an empty state in memory, with the validation of a client, a leader and the state machine."""

import uuid

from coordd.access.sealing import first_token
from coordd.client.request_types import write_body
from coordd.errors import RequestError
from coordd.messages import levels
from coordd.messages.command import Command, Failure, RaiseFeatureLevel, command_decoder, encode
from coordd.messages.entry import UNREADABLE, CommandHeader, encode_command
from coordd.server.rpc.sizes import check_command
from coordd.server.rpc.validation import require_readable
from coordd.state.machine import Machine

_TERM = 1


class ScratchCluster:
    """A new cluster at the latest feature level, with access control. Commands come from its management token."""

    def __init__(self) -> None:
        self._machine = Machine.open(":memory:")
        self._apply(RaiseFeatureLevel(_TERM, levels.SUPPORTED))
        self._apply(first_token(str(uuid.uuid4()), str(uuid.uuid4()), ""))

    def close(self) -> None:
        self._machine.close()

    def write(self, command: Command) -> str:
        """Apply a command. Return the reason if it is refused, or else ""."""
        try:
            encoded = bytes(write_body(command).command)
            check_command(received := command_decoder.decode(encoded), len(encoded))
            require_readable(resolved := self._machine.known_ids(received))
        except RequestError as error:
            return error.text
        except UNREADABLE as error:
            return f"unreadable command: {error}"
        return self._apply(resolved)

    def _apply(self, command: Command) -> str:
        entry = encode_command(CommandHeader(self._machine.state_time), encode(command))
        (applied,) = self._machine.apply(self._machine.applied + 1, [(_TERM, entry)], held=True)
        return applied.result.text if isinstance(applied.result, Failure) else ""
