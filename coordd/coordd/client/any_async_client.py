"""The common type of the clients for asyncio."""

from typing import TypeAlias

from coordd.client.aio import AsyncClient
from coordd.client.async_http_client import AsyncHttpClient

AnyAsyncClient: TypeAlias = AsyncClient | AsyncHttpClient
"""The result of `connect_async`, as a type for functions that accept both clients."""
