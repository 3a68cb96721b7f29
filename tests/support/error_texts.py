"""Phrases of error messages for use as keys and names, and replies as older versions send them."""

from typing import Any

from msgspec.structs import replace

from coordd.messages.client import Error, ReadResult, Written
from coordd.messages.command import Failure
from coordd.messages.refusals import Reason
from coordd.messages.results import StepError, Transacted

REASONS = [reason for kind in Reason.__subclasses__() for reason in kind]
MATCHED_PHRASES = (
    "ACL not found",
    "ACL token not found: it is unknown, or was deleted",
    "Permission denied",
    "etcdserver: invalid auth token",
    "unreadable command: x",
    "unreadable request: x",
    "KvPut needs feature level 5, the cluster is at 4: x",
    "this is a join port: send requests to a client port",
    "; the write may or may not have taken effect",
    "the command has 9 bytes, 8 are allowed",
    "duplicate key in a transaction: 'a'",
    "more than 9 operations or comparisons in one list",
    "a' does not exist: it has neither value nor lease to keep",
    'a" does not exist: it has neither value nor lease to keep',
    "lease '7' does not exist",
    "a session's TTL is 0 or 9 ms to 24 h, not 8 ms",
    "a value has at most 9 bytes",
    "a key has 1 to 9 bytes and no NUL",
    "too many sessions; destroy some first",
    "more than 9 keys: delete them in smaller parts",
    "read them from the history after the change",
    "invalid session 'a'",
    "missing node registration: 'a'",
    "missing check 'a' registration",
    "a' is in critical state",
    "query template with name 'a' already exists",
    "error parsing regexp: x",
    "Invalid key policy",
)
"""What some version has searched for in the text of an error."""


def without_reasons[T](reply: T) -> T:
    """Return a reply or result without its reasons."""
    message: Any = reply
    match message:
        case Error() | Failure() | StepError():
            message = replace(message, reason="")
        case Transacted():
            message = replace(message, errors=tuple(map(without_reasons, message.errors)))
        case Written():
            message = replace(message, result=without_reasons(message.result))
        case ReadResult():
            message = replace(message, value=without_reasons(message.value))
    return message
