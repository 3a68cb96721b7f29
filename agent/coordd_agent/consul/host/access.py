"""Helpers for the /v1/agent endpoints."""

import contextlib
from collections.abc import AsyncGenerator, Callable, Iterable
from functools import partial

from coordd.errors import CoorddError
from coordd.messages.check import CheckSpec
from coordd_agent.access.local_permissions import authorized
from coordd_agent.consul.endpoint import Access, Request
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.services.consul_checks import ConsulCheck
from coordd_agent.services.consul_definitions import REQUEST_ALIASES, ConsulService
from coordd_agent.services.registrar import Change

READ = Access("agent", "agent")
BY_SERVICE = Access("anybody", why="the endpoint looks up the service, then authorizes against it")
FILTERED = Access("anybody", why="results are filtered by the caller's permissions")
_NO_SCRIPTS = (
    "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
    ' (in coordd: checks.scripts = "all" in agent.toml)'
)
"""Consul's text, which clients may match on, followed by coordd's setting."""


def definition[T: (ConsulService, ConsulCheck)](request: Request, shape: type[T]) -> T:
    """Decode the service or check in the request's body. Raises: HttpError."""
    return request.decoded(shape, aliases=REQUEST_ALIASES)


async def change_if_allowed(request: Request, require: Callable[..., None], change: Change) -> None:
    """Change this host's registrations. `require` is a permission check from `local_permissions`.
    Raises: RequestError."""
    local, node = request.agent.local, request.agent.node
    authorize = partial(require, await request.cluster.authorizer(), node=node)
    authorize(local.registered)
    await local.change(authorized(authorize, change))


def require_takes(request: Request, checks: Iterable[CheckSpec]) -> None:
    """Raises: HttpError for a script check, unless the agent accepts script checks over HTTP."""
    if any(check.script for check in checks) and not request.agent.local.runner.scripts_by_request:
        raise HttpError(500, _NO_SCRIPTS)


async def while_allowed(request: Request, pieces: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    """Forward a streaming reply until the caller's token loses permission to read it."""
    async with contextlib.aclosing(pieces):
        async for piece in pieces:
            try:
                READ.require(await request.cluster.authorizer(), request)
            except CoorddError:
                return
            yield piece
