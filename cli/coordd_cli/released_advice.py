"""Replaces advice of older servers that can destroy the only copy of a cluster's data."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeVar

from msgspec.structs import replace

from coordd.errors import ConflictError, reworded
from coordd.messages.client import ClusterHealth

T = TypeVar("T")

_HARMFUL = "move its data directory away, and start it with an empty one"
"""What an older leader says of a server with another cluster's data, even if its own cluster is the empty one."""
_SAFE = "keep all data directories, because either cluster may have the only copy; compare the data of both clusters"


def with_safe_advice(reply: T) -> T:
    if isinstance(reply, ClusterHealth):
        return replace(reply, advice=tuple(text.replace(_HARMFUL, _SAFE) for text in reply.advice))
    return reply


@contextmanager
def safe_errors() -> Iterator[None]:
    try:
        yield
    except ConflictError as error:
        if _HARMFUL not in error.text:
            raise
        raise reworded(error, error.text.replace(_HARMFUL, _SAFE)) from None
