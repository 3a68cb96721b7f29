"""HTTP replies and their serialization."""

import re
import time
from collections.abc import AsyncIterable, Callable, Coroutine, Mapping
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import TypeAlias, final

import msgspec

from coordd_agent.httpserver.errors import HttpError
from coordd_agent.runtime.future import Future

TEXT = "text/plain; charset=utf-8"
REASON = "X-Coordd-Reason"
"""The header that names the missing permission when Consul's error message does not."""
_LINE_BREAKS = re.compile(r"[\r\n]+")
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


@final
class Reply(msgspec.Struct):
    status: int
    body: bytes | AsyncIterable[bytes] = b""
    headers: dict[str, str] = {}
    error_reason: str = ""
    """`HttpError.reason`, for the audit log. It is not sent."""
    _packed: bytes = b""
    """The reply as bytes, without status line and date. One reply may go to many clients."""

    def packed(self, *, connection: str = "", body: bool = True) -> bytes:
        """Return the whole reply as bytes. With `body=False` the body is left out, as HEAD needs
        it."""
        first = _first_lines(self.status, int(time.time()))
        if self._packed and body and not connection:
            return first + self._packed
        content = self.body if isinstance(self.body, bytes) else b""
        packed = self._head(f"Content-Length: {len(content)}\r\n", connection) + (content if body else b"")
        if body and not connection:
            self._packed = packed
        return first + packed

    def head(self, *, close: bool, chunked: bool) -> bytes:
        """Return the head of a reply whose body has no known length."""
        first = _first_lines(self.status, int(time.time()))
        return first + self._head("Transfer-Encoding: chunked\r\n" if chunked else "", "close" if close else "")

    def _head(self, length: str, connection: str) -> bytes:
        headers = self.headers
        if not "".join(headers.values()).isprintable():  # values may quote a request
            headers = {name: _escaped(value) for name, value in headers.items()}
        end = f"{length}Connection: {connection}\r\n\r\n" if connection else f"{length}\r\n"
        return "\r\n".join([*map(": ".join, headers.items()), end]).encode("latin-1", "replace")


def _escaped(value: str) -> str:
    """Return a header value with spaces for its line breaks, and other control characters escaped."""
    return _CONTROL.sub(lambda match: f"\\x{ord(match[0]):02x}", _LINE_BREAKS.sub(" ", value))


@lru_cache(maxsize=64)
def _first_lines(status: int, now: int) -> bytes:
    reason = HTTPStatus(status).phrase if status in HTTPStatus._value2member_map_ else ""
    return f"HTTP/1.1 {status} {reason}\r\nDate: {formatdate(now, usegmt=True)}\r\n".encode()


def plain(status: int, text: str) -> Reply:
    return error_response(HttpError(status, text))


def error_response(error: HttpError, about: Mapping[str, str] = {}) -> Reply:
    headers = {**about}
    if error.text:
        headers |= {"Content-Type": TEXT, "X-Content-Type-Options": "nosniff"}
    return Reply(error.status, error.text.encode(errors="replace"), headers, error.reason)


LazyReply: TypeAlias = Callable[[], Coroutine[None, None, Reply]]
"""Produces a reply that takes long. A request calls it in a task that ends if the client leaves."""
PendingReply: TypeAlias = Reply | Coroutine[None, None, Reply] | Future[Reply] | Future[Reply | LazyReply]
"""A reply, or a coroutine or future that produces one."""


async def await_reply(answer: PendingReply) -> Reply:
    """Wait for a handler's reply."""
    reply = answer if isinstance(answer, Reply) else await answer
    return reply if isinstance(reply, Reply) else await reply()
