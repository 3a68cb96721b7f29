"""The recorded log's entries for the cap of the watch history's allowance, from level 18 on."""

from coordd.messages import command as c
from coordd.messages import keyspace as k

_KEYS = [f"capped/{number}" for number in range(3)]

STORY: list[c.Command] = [
    k.SetHistory(enabled=False),
    k.CapHistoryAllowance(0),
    k.SetHistory(keep_bytes=1 << 20, is_explicit=True),
    *(c.KvPut(key, b"deleted") for key in _KEYS),
    c.KvDeleteTree("capped/"),
    k.CapHistoryAllowance(1 << 20),
    k.CapHistoryAllowance(200),
    k.CapHistoryAllowance(0),
    k.SetHistory(),
]
