"""Protects a drain from commands that have another reason, such as those of a nightly job.

The leader decides before it proposes a command, so its applied state must have every earlier change of
the drain. It marks the entries that can begin a drain, and the client retries while one is in flight.
A new leader applies all inherited entries before it takes writes.
"""

from coordd.errors import BusyError, ConflictError
from coordd.messages import reasons
from coordd.messages.archive import FinishRestore
from coordd.messages.command import Failure, SetDrain
from coordd.server.requests.proposals import Mark, Proposals
from coordd.state.machine import StateView

_MAX_SHOWN = 256


def mark_of(command: SetDrain) -> Mark:
    return command.node, command.service_id


def refusal(command: SetDrain, machine: StateView, proposals: Proposals) -> Failure | None:
    """Return the refusal of a command that would replace or end a drain with another reason, or None.
    The caller must be authorized, because the text has the drain's reason. Raises: BusyError."""
    if (required := command.required_reason()) is None:
        return None
    if any(proposals.has_marked(mark, machine.applied) for mark in (mark_of(command), FinishRestore)):
        raise BusyError("another change of this drain is in progress: try again")
    if (stored := machine.drain_reason(command.node, command.service_id)) in (None, required):
        return None
    subject = f"{command.service_id} on {command.node}" if command.service_id else command.node
    why = f"with the reason {stored[:_MAX_SHOWN]!r}" if stored else "without a reason"
    if command.reason is None:
        text = f"{subject} stays drained {why}: to end that drain, give the same reason or omit the reason"
    else:
        text = f"{subject} is already drained {why}: to replace that drain, use the force option"
    return Failure(machine.applied, ConflictError.code, text, reasons.DRAIN_HAS_OTHER_REASON)
