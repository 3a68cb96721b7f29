"""Collects the library's warnings for each trial, since all trials share one logger."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from unittest.mock import patch

WARNINGS: ContextVar[list[str]] = ContextVar("warnings")
"""The list of the trial that has started the current task or thread."""


class _Handler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        WARNINGS.get([]).append(record.getMessage())


@contextmanager
def collect_warnings() -> Iterator[None]:
    logger, handler, start = logging.getLogger("coordd"), _Handler(logging.WARNING), threading.Thread.start

    def start_in_context(thread: threading.Thread) -> None:
        thread.run = partial(copy_context().run, thread.run)
        start(thread)

    logger.addHandler(handler)
    try:
        with patch.object(threading.Thread, "start", start_in_context):  # threads don't inherit it as tasks do
            yield
    finally:
        logger.removeHandler(handler)
