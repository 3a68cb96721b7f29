"""A cache for responses that take many reads to build, such as the targets of `http_sd`.

An entry has the version of the state from which it was built: the indexes of a few cheap reads that
cover all its inputs. Each request makes those reads first, so a hit is as fresh as they are.
"""

import asyncio
from collections.abc import Awaitable, Callable
from hashlib import blake2b

import msgspec

from coordd.lru import LruCache

MAX_BYTES = 32 * 1024 * 1024
KEPT_S = 600.0
"""How long after its first entry the cache is emptied. By default, Prometheus asks once a minute."""
_ENTRY_BYTES = 512


class ResponseCache:
    def __init__(self) -> None:
        self._entries = LruCache[bytes, tuple[bytes, bytes]](MAX_BYTES, lambda _, entry: _ENTRY_BYTES + len(entry[1]))

    async def get_or_build(self, key: object, version: object, build: Callable[[], Awaitable[bytes]]) -> bytes:
        """Return the body for a request's key and the state's version. `build` must read a state that is
        at least as new as `version`."""
        key_digest, version_digest = _digest(ascii(key).encode()), _digest(msgspec.msgpack.encode(version))
        if (entry := self._entries.get(key_digest)) is not None and entry[0] == version_digest:
            return entry[1]
        body = await build()
        if len(body) <= MAX_BYTES:
            if not self._entries.size:
                asyncio.get_running_loop().call_later(KEPT_S, self._entries.clear)
            self._entries.put(key_digest, (version_digest, body))
        return body


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=32).digest()
