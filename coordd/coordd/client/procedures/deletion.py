"""Recursive deletion in steps, for the library, coordctl and Consul's API. No I/O.

Small steps let other writes interleave, and fit on a nearly full disk. Each later step passes the
index of the first as `until`, so the deletion spares newer keys, and ends while others keep writing:

    KvDeleteTree("a/", in_parts=True)             ->  Done(index=70, ok=False)
    KvDeleteTree("a/", in_parts=True, until=70)   ->  Done(index=75)
"""

from coordd.client import request_types
from coordd.client.procedures.steps import Steps
from coordd.client.protocol.routing import INDEXES
from coordd.errors import RequestError
from coordd.messages import reasons
from coordd.messages.command import Done, KvDeleteTree
from coordd.types import Index

_MAX_OFFSET_INDEX = 1 << 53
"""An index with a Raft group's offset fits in a JavaScript number. A higher `until` is no index."""
_UNSUPPORTED = (reasons.FEATURE_LEVEL_TOO_LOW, reasons.UNREADABLE_COMMAND)


def delete_tree(prefix: str, until: Index = 0) -> Steps[Done]:
    """Delete the keys with a prefix, and return the result of the last step. Keys that change after
    the first step are kept, and so are keys that changed after the index `until`, unless it is 0.

    A cluster below feature level 7 refuses `until`. If the caller gave none, the remaining steps
    then delete newer keys too.
    """
    if until < _MAX_OFFSET_INDEX:
        until %= INDEXES  # the index of a read from a Raft group has an offset, but modify indexes don't
    done = yield from _step(prefix, until)
    bound = min(until or done.index, done.index)
    while not done.ok:
        try:
            done = yield from _step(prefix, bound)
        except RequestError as error:
            if until or not bound or error.reason not in _UNSUPPORTED:
                raise
            bound = 0
    return done


def _step(prefix: str, until: Index) -> Steps[Done]:
    result = yield request_types.write(KvDeleteTree(prefix, in_parts=True, until=until))
    return request_types.expect(result, Done)
