"""Support for gevent, which replaces threads with greenlets by monkey-patching the standard library.

The patch may come after a client was created, as under `gunicorn --preload -k gevent`. A greenlet that
waits for a mutex or queue from before the patch blocks all other greenlets.
"""

import _thread
import os
import sys
import threading
from collections.abc import Callable
from importlib import import_module


def is_patched() -> bool:
    """Return whether threads are greenlets."""
    return threading.get_ident.__module__ != "_thread"


def when_patched(function: Callable[[], None]) -> None:
    """Call a function now if threads are greenlets, or else whenever gevent's `patch_all` has made them so."""
    if is_patched():
        function()
    elif "gevent" in sys.modules:  # gunicorn's master imports gevent, but only its workers patch
        events = import_module("gevent.events")

        def on_event(event: object) -> None:
            if isinstance(event, events.GeventDidPatchAllEvent) and is_patched():
                function()

        events.subscribers.append(on_event)


def spawn(function: Callable[[], object]) -> None:
    """Schedule a greenlet. Unlike `Thread.start`, this runs no other greenlet, so an at-fork hook may call it."""
    _thread.start_new_thread(function, ())


def raise_in_main(error: BaseException) -> None:
    """Schedule an exception in gevent's main greenlet. Do nothing without gevent."""
    if is_patched() and (gevent := sys.modules.get("gevent")) is not None:
        gevent.kill(gevent.get_hub().parent, error)


def silence_exit_in_child() -> None:
    """Keep the current thread's greenlet from printing a KeyError when it exits in a forked child.
    `threading` unregisters the thread at the fork, and again at its exit."""
    if is_patched():
        thread, process = threading.current_thread(), os.getpid()
        if delete := getattr(thread, "_delete", None):
            vars(thread)["_delete"] = lambda: delete() if os.getpid() == process else None


class PatchLocal[T]:
    """A value that is created on first use, and again once threads have become greenlets."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[bool, T] = {}

    def get(self) -> T:
        key = is_patched()
        return self._values[key] if key in self._values else self._values.setdefault(key, self._create())
