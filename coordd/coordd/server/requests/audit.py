"""The audit log: one JSON line for each change and each denied request, and on demand for each
read.

    {"time": "2026-01-31T12:00:00.123Z", "accessor": "…", "source": "10.0.0.7", "request": "KvPut", "about": "key='app/a' …",
     "outcome": "done", "index": 4711}

`messages/summary.py` lists the outcomes. A request that only the leader can handle is logged there
alone. `source` is the host that has asked the server: for the HTTP API that of the agent, whose own
audit log says more. `via` names the follower that forwarded a request, if one did. No line contains a secret or a value.
"""

from collections.abc import Callable

from coordd.messages import client as wire
from coordd.messages.archive import LogPiece, StateChunk
from coordd.messages.summary import changes, described_request, outcome
from coordd.processes.audit_file import AuditSettings, json_line, open_audit

_READS = (wire.ReadResult, wire.Info, wire.LogTail, StateChunk, LogPiece)


def open_log(settings: AuditSettings) -> "Audit | None":
    """Open the audit log, or return None if it is off. Raises: ConfigError."""
    file = open_audit(settings)
    return None if file is None else Audit(file.write, reads=settings.reads)


class Audit:
    """Writes the audit log of a server. `write` takes a line and must not block."""

    def __init__(self, write: Callable[[bytes], None], *, reads: bool) -> None:
        self._write = write
        self._reads = reads

    def reply_logger(
        self, request: wire.Request, accessor: str, source: str, via: str = ""
    ) -> Callable[[wire.ReplyBody], None]:
        """Return a callback that logs each reply to this request."""

        def answered(body: wire.ReplyBody) -> None:
            result = outcome(body)
            if result["outcome"] == "denied" or self._is_wanted(request, body):
                kind, about = described_request(request.body)
                who = {"accessor": accessor, "source": source} | ({"via": via} if via else {})
                self._write(json_line(who | {"request": kind, "about": about} | result))

        return answered

    def _is_wanted(self, request: wire.Request, body: wire.ReplyBody) -> bool:
        if isinstance(body, wire.Error) and body.code in ("not-leader", "no-leader"):
            return False  # the client retries on another server
        return changes(request.body) or (self._reads and isinstance(body, _READS))
