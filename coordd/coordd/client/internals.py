"""The private members of a client that caches and recipes use."""

from contextlib import nullcontext
from typing import Any, Protocol

from coordd.client.token_rotation import TokenRotation, with_source
from coordd.errors import DeniedError


class ClientInternals(Protocol):
    @property
    def _is_async(self) -> bool | None:
        """Return whether the client is for asyncio, or None if that is unknown."""

    @property
    def _token_rotation(self) -> TokenRotation | None:
        """Return the client's token file, if a subscription keeps the token that it began with."""

    def _reopen(self) -> Any:
        """Return a context manager that yields a client for a forked child."""


class _Defaults:
    _is_async = _token_rotation = None

    def __init__(self, client: object) -> None:
        self._client = client

    def _reopen(self) -> Any:
        return nullcontext(self._client)


def internals_of(client: ClientInternals) -> ClientInternals:
    """Return the client, or defaults for a wrapper or test double that has only the public methods."""
    try:  # `isinstance` would miss a wrapper that delegates with `__getattr__`
        _ = client._is_async, client._token_rotation, client._reopen
    except AttributeError:
        return _Defaults(client)
    return client


def with_token_source(client: object, error: DeniedError) -> DeniedError:
    """Name the source of the client's token in a denial that no server has sent."""
    return DeniedError(with_source(error.text, getattr(client, "_token_source", "")), error.hint, error.reason)
