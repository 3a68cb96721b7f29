"""The audit log: one JSON line for each change and each denied request, and on demand for each
read.

    {"time": "2026-01-31T12:00:00.123Z", "accessor": "…", "source": "10.0.0.7", "request": "KvPut", "about": "key='app/a' …",
     "outcome": "done", "index": 4711, "targets": [{"op": "KvPut", "key": "app/a"}]}

`messages/summary.py` lists the outcomes. A request that only the leader can handle is logged there
alone. `source` is the host that has asked the server: for the HTTP API that of the agent, whose own
audit log says more. `via` names the follower that forwarded a request, if one did. No line contains a secret or a value.
"""

from collections.abc import Callable
from contextlib import suppress
from itertools import count

import msgspec

from coordd.access.audit_line import may_have_effect, request_line
from coordd.errors import OutcomeUnknownError, TransportError
from coordd.messages import client as wire
from coordd.messages.archive import LogPiece, StateChunk
from coordd.messages.codec import decode_reply, encode_reply
from coordd.messages.datacenter import Elsewhere
from coordd.messages.summary import changes, described_request, outcome
from coordd.messages.targets import targets
from coordd.messages.value_count import has_too_many_values
from coordd.processes.audit_file import AuditSettings, open_audit

_READS = (wire.ReadResult, wire.Info, wire.LogTail, StateChunk, LogPiece)
_STOPPED = wire.Error(OutcomeUnknownError.code, "the server stopped before the outcome was known")
_UNREADABLE = wire.Error(OutcomeUnknownError.code, "the remote response is unreadable or too large")


def open_log(settings: AuditSettings) -> "Audit | None":
    """Open the audit log, or return None if it is off. Raises: ConfigError."""
    if (file := open_audit(settings)) is None:
        return None
    audit = Audit(file.write, reads=settings.reads, write_change=file.write_change)
    file.before_close = audit.flush
    return audit


class Audit:
    """Writes the audit log of a server. `write` and `write_change` take a line and must not block."""

    def __init__(
        self, write: Callable[[bytes], None], *, reads: bool, write_change: Callable[[bytes], None] | None = None
    ) -> None:
        self._write, self._write_change = write, write_change or write
        self._reads = reads
        self._numbers = count()
        self._pending: dict[int, Callable[[wire.ReplyBody], None]] = {}
        """The loggers of the changes that have no reply yet. Whoever drops a waiter must call its `audit`."""

    def reply_logger(
        self, request: wire.Request, accessor: str, source: str, via: str = ""
    ) -> Callable[[wire.ReplyBody], None]:
        """Return a callback that logs each reply to this request."""
        number, is_change = next(self._numbers), changes(request.body)
        is_local = type(request.body) is not Elsewhere

        def answered(body: wire.ReplyBody) -> None:
            self._pending.pop(number, None)
            result = outcome(_decoded(body) if is_change else body)
            if result["outcome"] == "denied" or self._is_wanted(is_change, body):
                kind, about = described_request(request.body)
                who = {"accessor": accessor, "source": source} | ({"via": via} if via else {})
                fields = who | {"request": kind, "about": about} | result
                write = self._write_change if is_change and may_have_effect(result) else self._write
                write(request_line(fields, targets(request.body), is_authorized=is_local))

        if is_change:
            self._pending[number] = answered
        return answered

    def flush(self) -> None:
        """Log the pending changes at exit. Another leader may still commit them."""
        for answered in list(self._pending.values()):
            answered(_STOPPED)

    def _is_wanted(self, is_change: bool, body: wire.ReplyBody) -> bool:
        if isinstance(body, wire.Error) and body.code in ("not-leader", "no-leader"):
            return False  # the client retries on another server
        return is_change or (self._reads and isinstance(body, _READS))


def _decoded(body: wire.ReplyBody | msgspec.Raw) -> wire.ReplyBody:
    """Decode the reply of a remote datacenter or Raft group, which the gateway passes on encoded."""
    if not isinstance(body, msgspec.Raw):
        return body
    frame = encode_reply(wire.Reply(0, body))  # type: ignore[arg-type]
    with suppress(TransportError):
        if not has_too_many_values(frame):
            return decode_reply(frame).body
    return _UNREADABLE
