"""Support for gevent, which replaces threads with greenlets by monkey-patching the standard library.

The patch may come after a client was created, as under `gunicorn --preload -k gevent`. A greenlet that
waits for a mutex or queue from before the patch blocks all other greenlets.
"""

import os
import threading
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


def is_patched() -> bool:
    """Return whether threads are greenlets."""
    return threading.get_ident.__module__ != "_thread"


def silence_exit_in_child() -> None:
    """Keep the current thread's greenlet from printing a KeyError when it exits in a forked child.
    `threading` unregisters the thread at the fork, and again at its exit."""
    if is_patched():
        thread, process = threading.current_thread(), os.getpid()
        if delete := getattr(thread, "_delete", None):
            vars(thread)["_delete"] = lambda: delete() if os.getpid() == process else None


class PatchLocal(Generic[T]):
    """A value that is created on first use, and again once threads have become greenlets."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[bool, T] = {}

    def get(self) -> T:
        key = is_patched()
        return self._values[key] if key in self._values else self._values.setdefault(key, self._create())
