"""Reads the table of differences in docs/reference/python-clients.md, which decides what a client may raise.

A cell permits the errors that it names. It may have several clauses, separated by semicolons. A clause that names a
client applies only to that client, and one with "after `timeout`" only if the situation lasts that long.
"""

import re
from enum import Enum
from functools import cache
from pathlib import Path

_MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "python-clients.md"
_HEADER = "| Situation | Over HTTP | On the socket |"
WITHOUT_QUORUM = frozenset({"NoAnswerError", "NoLeaderError", "OutcomeUnknownError"})
"""The errors of all clients while the cluster has no quorum."""


class Situation(Enum):
    """The first column of the table."""

    AGENT_DOWN = "the agent is down"
    READ_INTERRUPTED = "the agent exits during a read"
    WRITE_INTERRUPTED = "the agent exits during a write"
    INFO = "`info()` without `agent` permission"
    CLOSED = "`close()` was called"


AGENT_STOPS = (Situation.AGENT_DOWN, Situation.READ_INTERRUPTED, Situation.WRITE_INTERRUPTED)


@cache
def read_table() -> dict[str, tuple[str, str]]:
    """Return the cells for HTTP and for the socket, by situation."""
    _, header, rest = _MANUAL.read_text(encoding="utf-8").partition(_HEADER)
    assert header, f"{_MANUAL} has no table with the header {_HEADER}"
    rows = (line.strip("| ").split(" | ") for line in rest.partition("\n\n")[0].splitlines()[2:])
    return {situation: (http, socket) for situation, http, socket in rows}


def listed_errors(client: str, *situations: Situation, outlasts_timeout: bool = False) -> frozenset[str]:
    """Return the names of the errors that the client class of this name raises in these situations."""
    cells = (read_table()[situation.value]["Http" not in client] for situation in situations)
    return frozenset(
        error
        for cell in cells
        for clause in cell.split(";")
        if client in (re.findall(r"`(\w*Client)`", clause) or [client])
        if outlasts_timeout or "after `timeout`" not in clause
        for error in re.findall(r"`(\w+Error)`", clause)
    )
