"""How a client reaches etcd's API: over gRPC, or through the handlers of simulated agents."""

from collections.abc import AsyncIterator, Sequence
from typing import Protocol

import grpc

_OPTIONS = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.http2.bdp_probe", 0),  # keeps windows small, so that a slow reader causes backpressure
)


class CallError(Exception):
    """A call has failed, or a stream has ended. `code` is the name of the gRPC status code."""

    def __init__(self, code: str, details: str = "") -> None:
        super().__init__(f"{code}: {details}")
        self.code, self.details = code, details


class Responses(Protocol):
    async def read(self) -> bytes:
        """Return the next response of the stream. Raises: CallError at its end."""

    def close(self) -> None: ...


class Transport(Protocol):
    """Methods have names such as `etcdserverpb.KV/Range`, and messages are encoded."""

    @property
    def endpoints(self) -> range: ...

    async def call(self, endpoint: int, method: str, request: bytes, seconds: float | None, token: str) -> bytes:
        """Raises: CallError."""

    def open(self, endpoint: int, method: str, requests: AsyncIterator[bytes], token: str) -> Responses: ...

    async def close(self) -> None: ...


class GrpcTransport:
    """One connection to each address."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self.endpoints = range(len(addresses))
        self._channels = [grpc.aio.insecure_channel(address, _OPTIONS) for address in addresses]

    async def call(self, endpoint: int, method: str, request: bytes, seconds: float | None, token: str) -> bytes:
        call = self._channels[endpoint].unary_unary(f"/{method}")
        try:
            response: bytes = await call(request, timeout=seconds, metadata=_metadata(token))
        except grpc.aio.AioRpcError as error:
            raise CallError(error.code().name, error.details() or "") from None
        return response

    def open(self, endpoint: int, method: str, requests: AsyncIterator[bytes], token: str) -> Responses:
        return _GrpcResponses(self._channels[endpoint].stream_stream(f"/{method}")(requests, metadata=_metadata(token)))

    async def close(self) -> None:
        for channel in self._channels:
            await channel.close()


class _GrpcResponses:
    def __init__(self, call: grpc.aio.StreamStreamCall) -> None:
        self._call = call

    async def read(self) -> bytes:
        try:
            data = await self._call.read()
        except grpc.aio.AioRpcError as error:
            raise CallError(error.code().name, error.details() or "") from None
        if not isinstance(data, bytes):
            raise CallError((await self._call.code()).name)
        return data

    def close(self) -> None:
        self._call.cancel()


def _metadata(token: str) -> tuple[tuple[str, str], ...]:
    return (("token", token),) if token else ()
