"""Decoders that are built on first use, because building one inspects every struct that its type can contain."""

from collections.abc import Buffer, Callable
from functools import cached_property
from typing import Any

import msgspec


class LazyDecoder[T]:
    """Decodes like `msgspec.msgpack.Decoder(get_type())`."""

    def __init__(self, get_type: Callable[[], object]) -> None:
        self._get_type = get_type

    @cached_property
    def decode(self) -> Callable[[Buffer], T]:
        decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(self._get_type())
        return decoder.decode
