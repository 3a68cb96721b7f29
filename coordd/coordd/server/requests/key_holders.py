"""Keeps a forced release out of the log if the grant that it names is gone.

A key has no fencing token, so the command names the session, and the leader compares it before it
proposes the command. The applied state decides only if no entry in flight can give the key to
another session. Such an entry contains the key's name, or is a restore.
"""

from collections.abc import Iterable

from coordd.errors import BusyError
from coordd.messages.archive import FinishRestore
from coordd.messages.command import Done
from coordd.messages.lock import ForceLockRelease
from coordd.server.consensus.node import Node
from coordd.server.requests.proposals import Proposals

_FIXSTR = 0xA0


def refusal(command: ForceLockRelease, node: Node, proposals: Proposals) -> Done | None:
    """Return the result of a release whose grant is gone, or None. Raises: BusyError."""
    machine, log = node.machine, node.raft.replica.log
    if command.names_grant and not machine.released_session(command):
        return Done(machine.applied, ok=False)
    if not command.if_session:
        return None
    if machine.key_session(command.name) != command.if_session:
        return Done(machine.applied, ok=False)
    appended = map(log.entry, range(machine.applied + 1, log.last + 1))
    is_named = _contains(appended, command.name) or _contains(proposals.batch, command.name)
    if is_named or proposals.has_marked(FinishRestore, machine.applied):
        raise BusyError("another change of this key is in progress: try again")
    return None


def _contains(entries: Iterable[bytes], key: str) -> bool:
    """Return whether an entry may have the key as a whole string. In any of msgpack's forms, the header of a
    string ends with the low byte of its length, or is `_FIXSTR` plus that length."""
    encoded = key.encode()
    headers = {len(encoded) & 0xFF, _FIXSTR | len(encoded) & 0x1F}
    patterns = [bytes([header]) + encoded for header in headers]
    return any(pattern in entry for entry in entries for pattern in patterns)
