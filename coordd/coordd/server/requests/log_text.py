"""Format log entries for display, omitting secrets and long values."""

from coordd.errors import InvariantError
from coordd.messages.client import LogRecord
from coordd.messages.command import command_decoder
from coordd.messages.entry import COMMAND, CONFIGURATION, UNREADABLE, decode_command, decode_configuration
from coordd.messages.summary import described
from coordd.types import Index, Term


def log_record(index: Index, term: Term, entry: bytes) -> LogRecord:
    """Return one row of `coordctl operator raft log`."""
    kind, text = _describe(entry)
    return LogRecord(index, term, kind, text)


def _describe(entry: bytes) -> tuple[str, str]:
    if entry[0] == CONFIGURATION:
        configuration = decode_configuration(entry)
        members = [f"{m.name}{'' if m.voter else ' (learner)'}" for m in configuration.members]
        return "configuration", ", ".join(members) + (" joint" if configuration.joint else "")
    if entry[0] != COMMAND:
        return "noop", ""
    header, body = decode_command(entry)
    try:
        command = command_decoder.decode(body)
    except UNREADABLE as error:
        raise InvariantError(f"an entry of the log can't be read: {error}") from error
    who = f"write={header.number} " if header.client else ""
    return type(command).__name__, who + described(command)
