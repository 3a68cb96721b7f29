"""gRPC's health service, `grpc.health.v1.Health`. RabbitMQ's client uses no connection without it.

As in etcd, the status is that of the endpoint, and does not depend on a leader. The only known
service is "", the whole server. No permission is required.
"""

import asyncio
from collections.abc import AsyncIterator

from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import NOT_FOUND, EtcdError
from coordd_agent.etcd.method import Method
from coordd_agent.etcd.protocol import value_of


async def _check(caller: Caller, request: Message) -> Message:
    if request.service:
        raise EtcdError(NOT_FOUND, "unknown service")
    return _response("SERVING")


async def _watch(caller: Caller, requests: AsyncIterator[Message]) -> AsyncIterator[Message]:
    """Send the status, which never changes, and keep the stream open until the client cancels it."""
    async for request in requests:
        yield _response("SERVICE_UNKNOWN" if request.service else "SERVING")
        await asyncio.Event().wait()


def _response(status: str) -> Message:
    return wire.HealthCheckResponse(status=value_of("ServingStatus", status))


METHODS = (
    Method("grpc.health.v1.Health/Check", "", "HealthCheckRequest", _check),
    Method("grpc.health.v1.Health/Watch", "", "HealthCheckRequest", _watch, is_stream=True),
)
