"""Reads the entries of a server's Raft log."""

from coordd.messages.client import LogRecord, LogRequest, LogTail
from coordd.types import Index
from coordd_cli.core.connect import Link


def read_log(link: Link, count: int, first: Index = 0) -> list[LogRecord]:
    """Return `count` entries from the index `first` on, or the newest ones for 0. That can take
    several requests, because a server limits the bytes that it reads for each."""
    records: list[LogRecord] = []
    while len(records) < count:
        page = link.request(LogRequest(first, count - len(records)), LogTail).records
        if not page or page[-1].index < first:
            break
        records += page
        first = page[-1].index + 1
    return records
