"""Keeps the full results of forwarded writes for their duplicates.

While a leader pauses, a client sends a copy of its write through a follower. If the leader logs that
copy first, its result goes to the follower, which may have given up by then. The state answers the
client's other attempts only with `Done` (`state/dedup.py`), so they get the result from here.
"""

from collections import OrderedDict
from typing import NamedTuple

import msgspec

from coordd.messages.client import ReplyBody

KEEP_S = 5.0
MAX_BYTES = 8 << 20
_ENTRY_BYTES = 1024

_Write = tuple[str, int, int]
"""A token, a client's id and a sequence number. No other token may get the result."""


class _Kept(NamedTuple):
    reply: ReplyBody
    size: int
    until: float


class ForwardedResults:
    def __init__(self) -> None:
        self.kept = OrderedDict[_Write, _Kept]()
        self._size = 0

    def keep(self, write: _Write, reply: ReplyBody, now: float) -> None:
        """Keep a reply for `KEEP_S`, unless that would exceed `MAX_BYTES`."""
        size = _ENTRY_BYTES + len(write[0]) + len(msgspec.msgpack.encode(reply))
        if write not in self.kept and self._size + size <= MAX_BYTES:
            self.kept[write] = _Kept(reply, size, now + KEEP_S)
            self._size += size

    def get(self, write: _Write) -> ReplyBody | None:
        kept = self.kept.get(write)
        return None if kept is None else kept.reply

    def expire(self, now: float) -> None:
        while self.kept and next(iter(self.kept.values())).until <= now:
            self._size -= self.kept.popitem(last=False)[1].size
