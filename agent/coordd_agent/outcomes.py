"""Handles the errors of requests to the servers."""

from typing import TypeVar

from coordd.errors import CoorddError

T = TypeVar("T")


def unwrap(reply: T | CoorddError) -> T:
    """Return the reply, or raise it if it is an error. Callers may share an error, so its traceback is reset."""
    if isinstance(reply, CoorddError):
        raise reply.with_traceback(None)
    return reply


class suppress_transient:  # noqa: N801  named like `contextlib.suppress`
    """Suppresses timeouts and retryable errors in a `with` block."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, TimeoutError) or (isinstance(error, CoorddError) and error.retryable)
