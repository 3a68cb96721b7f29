"""The agent's audit log, in which each HTTP request that changes something or is denied is one line
of JSON. Reads are logged too if the settings say so, and so are requests over etcd's API
(`etcd/audit.py`).

    {"time": "2026-01-31T12:00:00.123Z", "accessor": "…", "source": "10.0.0.7",
     "request": "PUT /v1/kv/app/a", "status": 200, "outcome": "done"}

The servers have logs of their own, but only the agent knows from which host a request came, and
what the agent itself has denied. `outcome` is done, denied, refused or unknown, and `reason` says
why. No line contains a token, a parameter or a value.

A request of `coordd.client` (`native_protocol.py`) always gets status 200, whatever its outcome. So its
line has the outcome of the command inside. `asked` and `about` describe that command, as in the
servers' logs: `"asked": "KvPut", "about": "key='app/a' …"`. A subscription's idle polls are not logged.
"""

import gzip
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote

from coordd.access.authorizer import Authorizer
from coordd.errors import CoorddError, TransportError
from coordd.messages import reasons
from coordd.messages.client import Error
from coordd.messages.codec import decode_reply
from coordd.messages.local import decode_local_request
from coordd.messages.summary import changes, described_request, outcome
from coordd.processes.audit_file import json_line
from coordd_agent.httpserver.paths import NATIVE_PATH
from coordd_agent.httpserver.protocol import Handler
from coordd_agent.httpserver.reply import REASON, Reply, await_reply
from coordd_agent.httpserver.request import Incoming

_MAX_REASON = 1024
"""Longest reason in a line, in bytes."""
_READ_METHODS = ("GET", "HEAD", "OPTIONS")


@dataclass(frozen=True)
class Audit:
    write: Callable[[bytes], None]
    """Writes one line. It must not block."""
    authorizer: Callable[[str], Awaitable[Authorizer]]
    default_token: Callable[[], str]
    reads: bool
    """Whether reads are logged too."""

    async def record(self, token: str, fields: dict[str, Any], *, changes: bool, error_reason: str = "") -> None:
        """Log a request with `fields`. Successful reads are skipped unless `reads` is set."""
        if self.reads or changes or fields["outcome"] == "denied":
            self.write(json_line({"accessor": await self._accessor(token, error_reason)} | fields))

    async def _accessor(self, token: str, error_reason: str) -> str:
        """Return the token's accessor id. A token that was just rejected is not looked up again, so
        that a flood of invalid tokens does not reach the servers."""
        if error_reason == reasons.UNKNOWN_TOKEN:
            return "unknown token"
        try:
            return (await self.authorizer(token or self.default_token())).accessor
        except CoorddError:
            return "unknown token"


@dataclass(frozen=True)
class Audited:
    """Passes requests on to the `Application`, and logs each of them with its reply."""

    answers: Handler
    audit: Audit

    def answer(self, incoming: Incoming) -> Coroutine[None, None, Reply]:
        return self._answer(incoming)

    def body_limit(self, incoming: Incoming) -> int:
        return self.answers.body_limit(incoming)

    def refuse_body(self, incoming: Incoming, size: int) -> Reply:
        return self.answers.refuse_body(incoming, size)

    async def _answer(self, incoming: Incoming) -> Reply:
        reply = await await_reply(self.answers.answer(incoming))
        if incoming.is_idle_poll:
            return reply
        fields, changes_something, error_reason = _relayed(incoming, reply) or (
            _outcome_fields(reply),
            incoming.method not in _READ_METHODS,
            reply.error_reason,
        )
        request = f"{incoming.method} {unquote(incoming.path.decode('latin-1'))}"
        about = {"source": incoming.address, "request": request, "status": reply.status}
        await self.audit.record(incoming.token, about | fields, changes=changes_something, error_reason=error_reason)
        return reply


def _relayed(incoming: Incoming, reply: Reply) -> tuple[dict[str, Any], bool, str] | None:
    """Return the fields for a request of `coordd.client`, whether it changes something, and its
    error's reason. Returns None for any other request, or if it was refused unread."""
    if reply.status != 200 or incoming.method != "POST" or unquote(incoming.path.decode("latin-1")) != NATIVE_PATH:
        return None
    try:
        body = decode_local_request(incoming.body).body
        answer = decode_reply(_content(reply)).body
    except TransportError:
        return None
    request_type, about = described_request(body)
    error_reason = reasons.reason_of(answer) if isinstance(answer, Error) else ""
    return {"asked": request_type, "about": about, **outcome(answer)}, changes(body), error_reason


def _outcome_fields(reply: Reply) -> dict[str, Any]:
    """Return the outcome as fields of the line, with the reason if the request failed."""
    if reply.status < 400:
        if reply.body in (b"false", b"false\n"):
            return {"outcome": "refused", "reason": "its condition did not hold"}
        return {"outcome": "done"}
    reason = reply.headers.get(REASON) or _content(reply)[:_MAX_REASON].decode(errors="replace")
    return failed(reply.status, reason, denied=REASON in reply.headers)


def failed(status: int, reason: str, *, denied: bool = False) -> dict[str, Any]:
    kind = "denied" if denied or status == 403 else "refused" if status < 500 else "unknown"
    return {"outcome": kind, **({"reason": reason} if reason else {})}


def _content(reply: Reply) -> bytes:
    """Return the body without compression, or b"" for a stream."""
    if not isinstance(reply.body, bytes):
        return b""
    return gzip.decompress(reply.body) if reply.headers.get("Content-Encoding") == "gzip" else reply.body
