"""Notifies clients that they have been copied into a child process.

The child has neither the parent's threads nor its locks. It must not release those locks, and must
not touch connections that the parent still uses.

A server that forks from C, such as uWSGI, runs no at-fork hooks. Only the process id shows that fork.
"""

import os
import threading
from collections.abc import Callable
from typing import Any, Protocol, TypeVar
from weakref import WeakSet

from coordd.errors import TransportError

T = TypeVar("T")


class _Client(Protocol):
    def after_fork(self) -> None:
        """Run in the child, while it has only one thread."""


_clients: WeakSet[_Client] = WeakSet()
_mutexes: dict[int, "threading.RLock"] = {}


class Hook:
    """Calls a function in each child while this object exists. Its owner need not be hashable."""

    def __init__(self, function: Callable[[], None]) -> None:
        self.after_fork = function
        register(self)


class _CheckedAttribute:
    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: Any, owner: type | None = None) -> object:
        if instance is None:
            return self
        instance._check_process()
        return vars(instance)[self._name]

    def __set__(self, instance: object, value: object) -> None:
        vars(instance)[self._name] = value


def checked_attribute(name: str) -> Callable[[T], T]:
    """Decorate a class so that each read of this instance attribute first calls `_check_process`.
    Unlike a property, the attribute can still be assigned and patched."""

    def decorate(owner: T) -> T:
        setattr(owner, name, _CheckedAttribute(name))
        return owner

    return decorate


def mutex() -> "threading.RLock":
    """Return this process's mutex for the work after a fork. No thread of the parent can have held it."""
    return _mutexes.setdefault(os.getpid(), threading.RLock())


def register(client: _Client) -> None:
    _clients.add(client)


def inherited_error(subject: str = "this client") -> TransportError:
    return TransportError(f"{subject} belongs to the parent process: create a new client after a fork")


def _notify_clients() -> None:
    for client in _clients:
        client.after_fork()


os.register_at_fork(after_in_child=_notify_clients)
