"""Reads the token's rules to explain a filtered result. `protocol/visibility.py` decides."""

import logging
import math
from typing import Protocol

from coordd.access.authorizer import Authorizer, authorizer_of
from coordd.client import request_types
from coordd.client.background import TaskStatus
from coordd.client.internals import ClientInternals, internals_of
from coordd.client.protocol import visibility
from coordd.client.protocol.progress import STALE_S
from coordd.client.settings import clock
from coordd.client.token_rotation import TokenRotation
from coordd.errors import CoorddError
from coordd.messages.client import ReadResult
from coordd.messages.query import Query, ResolveToken, TokenRules

_log = logging.getLogger("coordd.client")
_MAX_REPORTED = 100
_RULES_TIMEOUT_S = 0.25
"""The caller's result is ready, and must not wait long for a warning."""


class _Reader(Protocol):
    async def read(self, query: Query, *, timeout: float | None) -> ReadResult: ...  # noqa: ASYNC109


async def read_rules(client: _Reader, seconds: float | None = STALE_S) -> Authorizer:
    result = await client.read(ResolveToken(), timeout=seconds)
    return authorizer_of(request_types.expect(result.value, TokenRules))


def rotating_token(client: ClientInternals) -> str | None:
    """Return the token that a new subscription would take from the client's token file. Return None
    without such a file, and over HTTP, where a subscription follows the file by itself."""
    rotation = internals_of(client)._token_rotation
    return rotation.token_for(None, clock()) if isinstance(rotation, TokenRotation) else None


class AsyncHiddenLists:
    """Logs once for each query that its result is empty for lack of a permission."""

    def __init__(self) -> None:
        self._rules: Authorizer | None = None
        self._due_at = -math.inf
        self._reported: set[Query] = set()

    async def check(self, client: _Reader, query: Query, result: ReadResult) -> None:
        """Examine a filtered result. All queries share one read of the rules per interval."""
        if not visibility.is_empty(result.value) or query in self._reported or len(self._reported) >= _MAX_REPORTED:
            return
        if clock() >= self._due_at:
            self._rules, self._due_at = None, clock() + visibility.RECHECK_RULES_S
            try:
                self._rules = await read_rules(client, _RULES_TIMEOUT_S)
            except CoorddError as error:
                _log.debug("reading the token's rules failed: %s", error)
        if (rules := self._rules) is not None and visibility.is_hidden(rules, query, result.value):
            self._reported.add(query)
            _log.warning("the result is empty because %s", visibility.hidden_error(query))


class AsyncAccessMonitor:
    """Reports in `status` and in the log that a loop waits for rows that its token may not read."""

    def __init__(self, client: _Reader, query: Query, task: str) -> None:
        self._client, self._query = client, query
        self.status = TaskStatus(task)
        self._due_at = -math.inf

    async def check(self, result: ReadResult) -> None:
        if not (result.filtered and visibility.is_empty(result.value)):
            self.status.succeeded()
        elif clock() >= self._due_at:
            self._due_at = clock() + visibility.RECHECK_RULES_S
            try:
                rules = await read_rules(self._client)
            except CoorddError as error:
                self.status.failed(error)
                return
            if visibility.is_hidden(rules, self._query, result.value):
                self.status.failed(visibility.hidden_error(self._query))
            else:
                self.status.succeeded()
