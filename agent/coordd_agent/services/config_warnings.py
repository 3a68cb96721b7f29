"""Warnings about the configuration, for the operator who runs `coordctl validate` or `reload`.

The code that reads a file logs what it ignores, as it does at startup. `collect_warnings` copies
those lines from the log, so a new warning reaches the operator without further changes.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from coordd.errors import InvalidError
from coordd.messages.validation import dns_fault
from coordd_agent.services.registrations import Registrations

MAX_WARNINGS = 50
"""Limit on the warnings in the reply to a reload."""
_MAX_LENGTH = 1000

_collector: ContextVar[_Collector | None] = ContextVar("collector", default=None)


class _Collector(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.warnings: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno == logging.WARNING and _collector.get() is self:
            self.warnings.append(" ".join(record.getMessage().splitlines()))


@contextmanager
def collect_warnings() -> Iterator[list[str]]:
    """Yield a list that receives the warnings which the block logs, including its calls of
    `asyncio.to_thread`. Warnings of other tasks are not collected."""
    collector = _Collector()
    token = _collector.set(collector)
    logging.getLogger().addHandler(collector)
    try:
        yield collector.warnings
    finally:
        logging.getLogger().removeHandler(collector)
        _collector.reset(token)


async def reload_with_warnings[T](
    reload: Callable[[], Awaitable[T]], afterwards: Callable[[], list[str]]
) -> tuple[T, tuple[str, ...]]:
    """Return the result of `reload`, and its warnings followed by those of `afterwards`. Raises: as
    `reload`; an InvalidError has a line for each warning before its own text."""

    async def run() -> tuple[T, tuple[str, ...]]:
        with collect_warnings() as logged:
            try:
                return await reload(), _limited([*logged, *afterwards()])
            except InvalidError as error:
                lines = [f"warning: {warning}" for warning in _limited([*logged, *afterwards()])]
                raise InvalidError("\n".join([*lines, error.text])) from error

    return await asyncio.create_task(run())  # the caller may be an `EagerTask`, which has no context of its own


def _limited(warnings: list[str]) -> tuple[str, ...]:
    unique = [warning[:_MAX_LENGTH] for warning in dict.fromkeys(warnings)]
    if len(unique) > MAX_WARNINGS:
        unique[MAX_WARNINGS:] = [f"{len(unique) - MAX_WARNINGS} more; `coordctl validate` lists all"]
    return tuple(unique)


def definition_warnings(registered: Registrations) -> list[str]:
    """Return a warning for each service from a file that DNS can't find."""
    return [
        f"{service.file}: {problem}"
        for service in registered.services.values()
        if service.file and (problem := dns_fault(service.definition.name))
    ]
