"""Turns a `ClientRequest` into a call, for `Client` and `AsyncClient`."""

from typing import Any

from coordd.client.protocol.calls import Call
from coordd.client.protocol.groups import CoreWithGroups
from coordd.client.request_types import ClientRequest


def start_request(
    core: CoreWithGroups,
    request: ClientRequest[Any],
    now: float,
    default_timeout: float,
    attempt_timeout: float,
    context: object,
) -> Call:
    """Create and start the call for a request. Raises: RequestError."""
    call = core.root.new_call(
        request.body,
        now,
        timeout=request.total_timeout(default_timeout),
        patience=attempt_timeout + request.wait,
        numbered=request.numbered,
        token=request.token,
        server=request.server,
        context=context,
    )
    core.start(call, now)
    return call
