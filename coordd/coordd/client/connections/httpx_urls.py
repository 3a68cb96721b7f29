"""URLs that keep the connections in httpx's pool apart.

The pool reuses a connection if scheme, host and port are equal, and ignores the name that the
connection's certificate was verified for. The pool belongs to a transport that the application may have
supplied, so the only way to extend its key is a host that compares by more than its bytes.
"""

import os
from functools import cache
from typing import Any


class _PooledHost(bytes):
    pool_key: tuple[str, int]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _PooledHost) and (bytes(self), self.pool_key) == (bytes(other), other.pool_key)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = bytes.__hash__


@cache
def instance_url_type(library: Any) -> Any:
    """Return the class of the instances' URLs for httpx or httpx2."""

    class InstanceUrl(library.URL):  # type: ignore[misc]
        """A URL with an instance's address. It shares connections only with URLs that have the same
        `server_name` and were created in the same process, so a forked child never uses its parent's."""

        def __init__(self, url: object, host: str, port: int | None, server_name: str) -> None:
            super().__init__(url, host=host, port=port)
            self._pooled_host = _PooledHost(super().raw_host)
            self._pooled_host.pool_key = (server_name, os.getpid())

        @property
        def raw_host(self) -> bytes:
            return self._pooled_host

    return InstanceUrl
