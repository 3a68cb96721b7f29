"""Reads the token's rules to explain a filtered result. `protocol/visibility.py` decides."""

import math
from typing import Protocol

from coordd.access.authorizer import Authorizer, authorizer_of
from coordd.client import request_types
from coordd.client.background import TaskStatus
from coordd.client.internals import ClientInternals, internals_of, with_token_source
from coordd.client.protocol import visibility
from coordd.client.protocol.progress import STALE_S
from coordd.client.settings import clock
from coordd.client.token_rotation import TokenRotation
from coordd.errors import CoorddError
from coordd.messages.client import Consistency, ReadResult
from coordd.messages.query import Query, QueryResult, ResolveToken, TokenRules


class _Reader(Protocol):
    async def read(
        self,
        query: Query,
        *,
        consistency: Consistency,
        timeout: float | None,  # noqa: ASYNC109
    ) -> ReadResult: ...


async def read_rules(
    client: _Reader, seconds: float | None = STALE_S, consistency: Consistency = "default"
) -> Authorizer:
    result = await client.read(ResolveToken(), consistency=consistency, timeout=seconds)
    return authorizer_of(request_types.expect(result.value, TokenRules))


def rotating_token(client: ClientInternals) -> str | None:
    """Return the token that a new subscription would take from the client's token file. Return None
    without such a file, and over HTTP, where a subscription follows the file by itself."""
    rotation = internals_of(client)._token_rotation
    return rotation.token_for(None, clock()) if isinstance(rotation, TokenRotation) else None


async def require_visible(
    client: _Reader, query: Query, filtered: QueryResult, consistency: Consistency = "default"
) -> None:
    """Raise DeniedError if a filtered result is empty because the token may read nothing that the query
    covers. The rules are not cached, because a grant or a revocation must count at once."""
    if visibility.is_empty(filtered):
        rules = await read_rules(client, None, consistency)
        if visibility.is_hidden(rules, query, filtered):
            raise with_token_source(client, visibility.hidden_error(query))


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
                self.status.failed(with_token_source(self._client, visibility.hidden_error(self._query)))
            else:
                self.status.succeeded()
